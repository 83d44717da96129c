"""A short training in a real trainer on all GPUs, compared with the CPU's result and with a bare loop's speed."""

import os
import threading
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic

import torch
from safetensors.torch import load_file
from torch import Tensor

from murmur.engine.compute.precision import Precision
from murmur.engine.model.files import initial_model
from murmur.engine.task.job import Cancelled, Job
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Train

from ..trainer.trainer import Trainer
from .trial_tasks import RandomImages

TASK = "murmur.clients.checks.trial_tasks:RandomImages"
BARE_LOOP = "murmur.clients.checks.trial_tasks:BareLoop"
CACHE_VARIABLE = "TORCHINDUCTOR_CACHE_DIR"
EXAMPLES_PER_GPU = 32
COMPARED_STEPS = 4
LEARNING_RATE = 0.01
TIMED_S = 2.0  # of training in each precision, after the warm-up
TIME_LIMIT_S = 180.0  # for everything; NCCL can take half a minute to connect eight GPUs, and does so twice

# The largest relative difference of a tensor's update from the CPU's. Rounding gives about a tenth of each limit, also
# where a site forces TF32 on fp32. A rank whose gradients are lost gives more than 0.3.
LIMITS: dict[Precision, float] = {"fp32": 0.005, "fp16": 0.01, "bf16": 0.05}


@dataclass(frozen=True, kw_only=True, slots=True)
class Measurement:
    """The result of the trial in one precision.

    Attributes:
        steps: The number of compared steps, without those that fp16 skipped.
        difference: The largest distance of a tensor's update from the CPU's, relative to the length of the latter.
        limit: The largest difference that rounding explains.
        examples_per_s: The trainer's speed over all GPUs.
        bare_examples_per_s: That of a bare PyTorch loop.
    """

    precision: Precision
    steps: int
    difference: float
    limit: float
    examples_per_s: float
    bare_examples_per_s: float

    @property
    def is_correct(self) -> bool:
        return self.difference <= self.limit

    @property
    def speed_ratio(self) -> float:
        return self.examples_per_s / self.bare_examples_per_s


def measure_training(gpus: int, precisions: Sequence[Precision]) -> list[Measurement]:
    """Train on this many GPUs in each precision, with DDP if there are several. No files or processes remain.

    Raises:
        TimeoutError: It took more than TIME_LIMIT_S.
        MurmurError: The trainer failed, or did not use the GPUs.
    """
    deadline = monotonic() + TIME_LIMIT_S
    examples = EXAMPLES_PER_GPU * gpus
    task = RandomImages(examples)

    with _scratch_folder() as folder:
        jobs = [_make_job(folder, examples, precision) for precision in precisions]
        initial_model(task, 0, jobs[0].model)

        # One trainer ends before the other starts, so that each GPU has one process at a time.
        with _trainer(TASK, examples, gpus, folder, deadline) as trainer:
            comparisons = [_compare_with_cpu(trainer, job, task) for job in jobs]  # this is also the warm-up
            timed_results = [trainer.run(_timed_job(job, train_s=TIMED_S, steps=1_000_000)) for job in jobs]
        with _trainer(BARE_LOOP, examples, gpus, folder, deadline) as trainer:
            bare_results = [
                trainer.run(_timed_job(job, train_s=0.0, steps=max(1, timed.steps)))
                for job, timed in zip(jobs, timed_results, strict=True)
            ]

    return [
        Measurement(
            precision=precision,
            steps=steps,
            difference=difference,
            limit=LIMITS[precision],
            examples_per_s=timed.steps * examples / timed.seconds,
            bare_examples_per_s=bare.steps * examples / bare.seconds,
        )
        for precision, (steps, difference), timed, bare in zip(
            precisions, comparisons, timed_results, bare_results, strict=True
        )
    ]


@contextmanager
def _scratch_folder() -> Generator[Path]:
    """Yield a temporary folder. It also takes the cache folder that torch creates in each process with an optimizer."""
    with TemporaryDirectory(prefix="murmur-doctor-") as folder:
        os.environ.setdefault(CACHE_VARIABLE, folder)
        try:
            yield Path(folder)
        finally:
            if os.environ[CACHE_VARIABLE] == folder:
                del os.environ[CACHE_VARIABLE]


@contextmanager
def _trainer(reference: str, examples: int, gpus: int, folder: Path, deadline: float) -> Generator[Trainer]:
    """Yield a trainer whose ranks are killed at the deadline. The block then raises TimeoutError."""
    options = {"examples": examples}
    with Trainer(reference, options, processes=gpus, workdir=folder, log_file=folder / "ranks.log") as trainer:
        timer = threading.Timer(deadline - monotonic(), trainer.close)
        timer.start()
        try:
            yield trainer
        except Cancelled:
            raise TimeoutError from None
        finally:
            timer.cancel()


def _make_job(folder: Path, examples: int, precision: Precision) -> Job:
    return Job(
        id=precision,
        kind="train",
        model=folder / "model.safetensors",
        update=folder / "update.safetensors",
        train=Train(steps=COMPARED_STEPS, batch_size=examples, lr=LEARNING_RATE, precision=precision),
        mu=0.0,
        metrics=(),
        seed=0,
        round=1,
        client="doctor",
    )


def _timed_job(job: Job, *, steps: int, train_s: float) -> Job:
    """Return a job for measuring speed, which ends after these steps, or after `train_s` unless that is 0."""
    return replace(job, train=job.train.model_copy(update={"steps": steps}), train_s=train_s)


def _compare_with_cpu(trainer: Trainer, job: Job, task: RandomImages) -> tuple[int, float]:
    """Run the job, and return its number of steps and the relative difference of its update from the CPU's."""
    result = trainer.run(job)
    if not all(device.gpu for device in trainer.devices):
        raise OperatorError("the training processes found no GPU")

    # All steps have the same batch, so a step that fp16 skipped is simply one step less. No step at all is a fault.
    expected = task.update_on_cpu(load_file(job.model), max(1, result.steps), job.train.lr)
    return result.steps, _relative_difference(load_file(job.update), expected)


def _relative_difference(update: Mapping[str, Tensor], expected: Mapping[str, Tensor]) -> float:
    """Return the largest distance between a tensor and the expected one, relative to the length of the latter."""
    differences = [(update[name] - tensor).norm() / tensor.norm() for name, tensor in expected.items()]
    return float(torch.stack(differences).max())
