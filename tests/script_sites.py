"""A site's trainer that runs a script round by round, beside an imagined site that sends only zeros."""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from threading import Timer
from typing import Any, Self

from safetensors.torch import load_file

from murmur.clients.trainer.trainer import Trainer
from murmur.engine.model.files import write_tensors
from murmur.engine.task.job import Job, JobProgress, Result
from murmur.protocol.recipes.training import Train
from tests.scripts import write

HANG_S = 120  # ends a job that hangs, so that its test fails
HEAD = """
import json, os, time, torch, murmur
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

def note(**facts):
    with open(os.path.join(os.path.dirname(__file__), "notes"), "a") as file:
        print(json.dumps(facts | {"rank": int(os.environ.get("RANK", 0))}), file=file)

def fingerprint(module):
    return sum(float(weight.detach().double().sum()) for weight in module.parameters())
"""
SMALL_LOOP = """
model = nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = DataLoader(torch.ones(4, 1), 2)
for epoch in murmur.epochs(range(3), model, loader):
    for x in loader:
        model(x).sum().backward()
        optimizer.step()
    note(epoch=epoch)
"""


class ScriptSite:
    """Trains `HEAD` and a source.

    Attributes:
        shared: The `fingerprint` of each round's shared model, which has half of this site's update.
    """

    def __init__(self, folder: Path, source: str, *, processes: int = 1, rounds: int = 3, **places: Any) -> None:
        self.file = write(folder, HEAD + source)
        self.trainer = Trainer(str(self.file), {}, processes=processes, workdir=folder, **places)
        self.shared: list[float] = []
        self.on_progress: Callable[[JobProgress], None] = lambda _: None
        self._folder = folder
        settings = {
            "train": Train(),
            "mu": 0.0,
            "metrics": (),
            "seed": 0,
            "client": "a",
            "rounds": rounds,
            "run": "run",
        }
        self._job = Job(id="0", kind="train", round=0, model=folder / "model", update=folder / "update", **settings)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.trainer.close()

    def create(self) -> Result:
        return self._run(replace(self._job, kind="create", update=self._job.model, random_only=False))

    def train(self, rounds: int = 1) -> Result:
        if not self._job.model.exists():
            self.create()
        for _ in range(rounds):
            result = self._run(self._next_job())
            self._job = replace(self._next_job(), own=self._job.own_after.replace(self._folder / "state"))
            update = load_file(self._job.update)
            weights = {name: tensor + update[name] / 2 for name, tensor in load_file(self._job.model).items()}
            write_tensors(weights, self._job.model)
            self.shared.append(sum(float(tensor.double().sum()) for tensor in weights.values()))
        return result

    def finish(self) -> Result:
        """Run the final evaluation, in which the script ends."""
        return self._run(replace(self._next_job(), kind="evaluate"))

    def notes(self, key: str) -> list[dict[str, Any]]:
        return [note for line in (self._folder / "notes").read_text().splitlines() if key in (note := json.loads(line))]

    def _next_job(self) -> Job:
        round = self._job.round + 1
        return replace(self._job, id=str(round), round=round)

    def _run(self, job: Job) -> Result:
        end_a_hang = Timer(HANG_S, self.trainer.close)
        end_a_hang.start()
        try:
            return self.trainer.run(job, self.on_progress)
        finally:
            end_a_hang.cancel()
