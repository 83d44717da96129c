"""Memory of a process with a model sharded over two: additional anonymous memory, relative to the model's size."""

import json
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from murmur.engine.compute.ranks import Ranks
from murmur.engine.model.files import initial_model, write_update
from murmur.engine.session import Session
from murmur.engine.task.job import Job
from murmur.engine.training.loop import run_job
from murmur.protocol.recipes.training import Parallel, Train

from .report import Figure

WIDTH = 1000
QUICK = 5  # layers of 4 MB
FULL = 100


class Deep:
    """`layers` layers with a million weights each, one per block."""

    def __init__(self, layers: int) -> None:
        self.layers = layers

    def model(self) -> nn.Module:
        return nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(self.layers)))

    def blocks(self, model: nn.Module) -> list[nn.Module]:
        return [*model.children()]

    def data(self, split: str) -> TensorDataset | None:
        rows = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(1))
        return TensorDataset(rows, rows) if split == "train" else None

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        return (output - target).square().sum()


class Watched:
    """Peak anonymous memory of this process above its initial value, sampled every 2 ms.

    Memory-mapped files don't count, because their pages are shared and can be dropped.
    """

    def __init__(self) -> None:
        self.before = self.most = _anonymous()
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._track_peak, daemon=True)

    def _track_peak(self) -> None:
        while not self._over.wait(0.002):
            self.most = max(self.most, _anonymous())

    def of(self, work: Callable[[], Any]) -> tuple[float, Any]:
        """Run `work`; returns the additional bytes, and its result."""
        self._thread.start()
        try:
            result = work()
        finally:
            self._over.set()
            self._thread.join()
        return max(self.most, _anonymous()) - self.before, result


def _anonymous() -> int:
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith("RssAnon:"):
            return 1024 * int(line.split()[1])
    raise OSError("no RssAnon in /proc/self/status: this is measured on Linux")


def measure(folder: Path, layers: int = FULL) -> list[Figure]:
    """Memory of the larger process, in model sizes: after loading its part, a training step, and writing the update."""
    with tempfile.TemporaryDirectory(dir=folder) as temporary:
        initial_model(Deep(layers), 7, Path(temporary) / "model")
        command = [sys.executable, "-m", "benchmarks.engine_memory", temporary, str(layers)]
        environment = os.environ | {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
        ranks = [
            subprocess.Popen([*command, str(r)], env=environment, stdout=subprocess.PIPE, text=True) for r in range(2)
        ]
        rank_peaks = [json.loads(rank.communicate()[0]) for rank in ranks]
    model = 4 * layers * WIDTH**2
    largest = {name: max(peaks[name] for peaks in rank_peaks) / model for name in rank_peaks[0]}
    note = f"{model / 1e6:.0f} MB over 2 processes (shard = 2), the larger of the two; anonymous memory above the start"
    return [
        Figure(name="memory_loaded", value=largest["load"], unit="x the model", note=note),
        Figure(name="memory_trained", value=largest["train"], unit="x the model", note="with the gradients"),
        Figure(name="memory_gathered", value=largest["gather"], unit="x the model", below=1.0, note=note),
        Figure(name="memory_most", value=largest["all"], unit="x the model", below=1.5, note="a whole job, SGD"),
    ]


def _as_rank(folder: Path, layers: int, rank: int) -> dict[str, float]:
    torch.set_num_threads(1)
    import_module("murmur.engine.parallel.placement")  # its code is not part of the model
    task = Deep(layers)
    session = Session(Ranks.join(rank, 2, folder / "rendezvous"))
    job = Job(
        id="bench",
        kind="train",
        model=folder / "model",
        update=folder / "update",
        train=Train(batch_size=8, lr=1e-6, steps=1),
        mu=0.0,
        metrics=(),
        seed=3,
        round=1,
        client="bench",
        parallel=Parallel(shard=2),
    )

    def gather() -> None:
        trained = session.model.trained(job)
        if rank == 0:
            write_update(trained, job.model, job.update)
        session.ranks.sum([0.0])

    start = _anonymous()
    load, _ = Watched().of(lambda: session.load(task, job))
    loaded = _anonymous() - start
    train, _ = Watched().of(lambda: run_job(task, job, session=session))
    memory_after = _anonymous() - start
    gather_peak, _ = Watched().of(gather)
    return {
        "load": load,
        "train": loaded + train,
        "gather": memory_after + gather_peak,
        "all": max(load, loaded + train),
    }


if __name__ == "__main__":
    print(json.dumps(_as_rank(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))))
