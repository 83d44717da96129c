"""The tasks of `murmur doctor`: a small network for the trainer, and plain PyTorch loops to compare it with.

The loops use nothing of the engine. Every step takes all examples, so their order does not matter.
"""

from time import monotonic
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

from murmur.engine.compute.precision import DTYPES
from murmur.engine.compute.ranks import Ranks
from murmur.engine.task.job import Job, Result

CLASSES = 10
IMAGE_SHAPE = (3, 24, 24)
WARM_UP_STEPS = 3


class RandomImages:
    """Random images with random labels. Each has its own gradient, so a rank that is left out changes the update."""

    criterion = nn.CrossEntropyLoss()

    def __init__(self, examples: int) -> None:
        generator = torch.Generator().manual_seed(0)
        self.images = torch.randn(examples, *IMAGE_SHAPE, generator=generator)
        self.labels = torch.randint(CLASSES, (examples,), generator=generator)

    def model(self) -> nn.Module:
        # BatchNorm would depend on the number of ranks, and the kinks of ReLU would amplify rounding errors.
        return nn.Sequential(
            nn.Conv2d(3, 16, kernel_size=3, stride=2, padding=1),
            nn.GroupNorm(4, 16),
            nn.GELU(),
            nn.Conv2d(16, 32, kernel_size=3, stride=2, padding=1),
            nn.GroupNorm(4, 32),
            nn.GELU(),
            nn.Flatten(),
            nn.Linear(32 * 6 * 6, CLASSES),
        )

    def data(self, split: str) -> TensorDataset | None:
        return TensorDataset(self.images, self.labels) if split == "train" else None

    def update_on_cpu(self, weights: dict[str, Tensor], steps: int, lr: float) -> dict[str, Tensor]:
        """Return how this many steps of SGD in fp32 on the CPU change the weights."""
        model = self.model()
        model.load_state_dict(weights)

        for _ in range(steps):
            model.zero_grad()
            self.criterion(model(self.images), self.labels).backward()
            with torch.no_grad():  # torch's optimizers would import its compiler, which takes seconds
                for parameter in model.parameters():
                    assert parameter.grad is not None
                    parameter -= lr * parameter.grad
        return {name: tensor - weights[name] for name, tensor in model.state_dict().items()}


class BareLoop(RandomImages):
    """The same training as a script would write it. It runs in a trainer's ranks only to have their process group."""

    def work(self, job: Job, ranks: Ranks, *_: Any) -> Result:
        """Take the job's steps after a warm-up, and return how long they took."""
        device = ranks.device
        precision = job.train.precision
        model = self.model().to(device)
        if ranks.world > 1:
            model = DistributedDataParallel(model, device_ids=[device.index])
        optimizer = torch.optim.SGD(model.parameters(), lr=job.train.lr)
        scaler = torch.amp.GradScaler("cuda", enabled=precision == "fp16")

        def take_steps(count: int) -> None:
            for _ in range(count):
                rows = torch.randperm(len(self.images))[ranks.rank :: ranks.world]
                images = self.images[rows].pin_memory().to(device, non_blocking=True)
                labels = self.labels[rows].pin_memory().to(device, non_blocking=True)
                with torch.autocast("cuda", dtype=DTYPES[precision], enabled=precision != "fp32"):
                    loss = self.criterion(model(images), labels)
                scaler.scale(loss).backward()
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
            torch.cuda.synchronize(device)

        take_steps(WARM_UP_STEPS)
        started = monotonic()
        take_steps(job.train.steps)
        seconds = monotonic() - started
        return Result(update=None, examples=len(self.images), steps=job.train.steps, metrics={}, seconds=seconds)
