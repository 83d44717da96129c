"""Tasks and scripts train on the rows that their site has chosen, and give no few rows a step to themselves.

Each model has one weight for each row, whose gradient is 1 over the size of its batch. So an update shows how much each
row has counted.
"""

from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from murmur.clients.agent.row_selection import train_on_recorded_rows
from murmur.clients.site.record import Record
from murmur.clients.site.trained_rows import TrainedRows
from murmur.engine.compute.ranks import Ranks
from murmur.engine.processes.task_runner import TaskRunner
from murmur.engine.task.job import Job, Result
from murmur.protocol.recipes.training import Train
from tests.scripts import write

pytestmark = pytest.mark.slow

COMMON = """
import sys, numpy as np, torch, murmur
from torch.utils.data import *

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.counted = torch.nn.Parameter(torch.zeros(100))

    def forward(self, rows, labels=None):
        loss = -self.counted[rows.flatten()].mean()
        return loss if labels is None else {"loss": loss}

class Own(Dataset):
    def __init__(self, rows): self.rows = rows
    def __len__(self): return len(self.rows)
    def __getitem__(self, row): return self.rows[row], 0

def read(file):
    return torch.tensor(np.loadtxt(file, "int64"))[:, None]
"""
TASK = """
class Task:
    def __init__(self, data): self.file = data
    def model(self):
        model = Model()
        model.forward = lambda rows: -model.counted[rows.flatten()]
        return model
    def loss(self, output, target): return output.sum()
    def data(self, split): return Own(read(self.file))
    def labels(self, split): return [0] * len(read(self.file))
"""
LOOP = """
x = read(sys.argv[-1])
model = Model()
optimizer = torch.optim.SGD(model.parameters(), 1.0)
data = {data}
for epoch in murmur.epochs(range(1), model, data):
    for rows, *_ in {batches}:
        optimizer.zero_grad()
        model(rows).backward()
        optimizer.step()
"""
TRAINER = """
from transformers import Trainer, TrainingArguments
settings = dict(learning_rate=1.0, optim="sgd", lr_scheduler_type="constant", max_grad_norm=0, save_strategy="no")
arguments = TrainingArguments(sys.argv[-1] + ".out", num_train_epochs=1, {batches}, **settings)
data = [{{"rows": row, "labels": 0}} for row in read(sys.argv[-1])]
murmur.join(Trainer(Model(), arguments, train_dataset=data)).train()
"""
LIGHTNING = """
import lightning

class Module(Model, lightning.LightningModule):
    def training_step(self, batch): return self(batch[0])
    def configure_optimizers(self): return torch.optim.SGD(self.parameters(), 1.0)

trainer = lightning.Trainer(max_epochs=1, logger=False, enable_checkpointing=False)
murmur.join(trainer).fit(Module(), DataLoader(Own(read(sys.argv[-1])), 8, shuffle=True))
"""
WITH_BATCHES = {
    "lightning": LIGHTNING,
    "task": TASK,
    "tensors in a loader": LOOP.format(data="DataLoader(TensorDataset(x), 8, shuffle=True)", batches="data"),
    "own data set": LOOP.format(data="DataLoader(Own(x), 8)", batches="data"),
    "own sampler": LOOP.format(
        data="DataLoader(Own(torch.cat([x[:3] + 90, x])), 8, sampler=SubsetRandomSampler(range(3, 3 + len(x))))",
        batches="data",
    ),
    "trainer": TRAINER.format(batches="per_device_train_batch_size=8"),
    "accumulation": TRAINER.format(batches="per_device_train_batch_size=1, gradient_accumulation_steps=8"),
}
SOURCES = WITH_BATCHES | {"tensors": LOOP.format(data="(x,)", batches="[(x,)]")}


class Site:
    def __init__(self, folder: Path, source: str) -> None:
        self.folder = folder
        self.record = Record(folder / "record")
        file = write(folder, COMMON + source)
        self._reference = f"{file}:Task" if source is TASK else str(file)
        self.result: Result

    def train(self, run: str, rows, *, min_rows: int = 5, seed: int = 0, **train) -> np.ndarray:
        """Return how much each row has counted."""
        np.savetxt(self.folder / "rows.txt", rows, "%d")
        runner = TaskRunner(Ranks.alone("cpu"), self._reference, {"data": str(self.folder / "rows.txt")}, {})
        files = {"model": self.folder / "model", "update": self.folder / "update"}
        settings = {"train": Train(lr=1.0, batch_size=8, **train), "mu": 0, "metrics": (), "seed": seed, "client": "a"}
        job = Job(id="", kind="train", run=run, round=1, min_rows=min_rows, row_key="ab" * 32, **files, **settings)
        runner.run(replace(job, kind="create", update=job.model, random_only=False), None, None)

        self.result = train_on_recorded_rows(job, partial(runner.run, report=None, stop=None), TrainedRows(self.record))
        return load_file(job.update)["counted"]

    def close(self) -> None:
        self.record.close()


@pytest.mark.parametrize("kind", SOURCES)
def test_a_new_row_waits_and_a_withdrawn_one_takes_four_with_it(kind: str, tmp_path: Path, caplog):
    with closing(Site(tmp_path, SOURCES[kind])) as site:
        assert np.flatnonzero(site.train("first", range(40))).tolist() == [*range(40)]
        assert np.flatnonzero(site.train("second", [50, *range(40)])).tolist() == [*range(40)]
        assert "leaves out rows" in caplog.text

        trained = {*np.flatnonzero(site.train("third", range(1, 40)))}
        assert len(trained) == site.result.examples == 35 and trained < {*range(1, 40)}


def test_a_run_with_noise_lets_no_new_row_into_a_masked_one(tmp_path: Path):
    with closing(Site(tmp_path, TASK)) as site:
        site.train("masked", range(40))
        assert np.count_nonzero(site.train("with noise", range(41), min_rows=0)) == 41
        assert np.count_nonzero(site.train("masked again", range(41))) == 40


def test_data_keeps_its_name_when_it_returns_and_while_rows_wait(tmp_path: Path):
    with closing(Site(tmp_path, TASK)) as site:
        names = []
        for run, rows in (("x", 40), ("x", 50), ("x", 40), ("y", 50), ("z", 42)):
            site.train(run, range(rows))
            names.append(TrainedRows(site.record).name_of(run))
    assert names == ["x", "x#2", "x", "x#2", "x"]


def test_the_runs_seed_changes_the_batches_of_a_trainer_that_has_its_own(tmp_path: Path):
    with closing(Site(tmp_path, SOURCES["trainer"])) as site:  # the last batch has six rows, which count more
        first, again, other = (
            site.train(run, range(46), seed=seed) for run, seed in zip("abc", (1, 1, 2), strict=True)
        )
    assert (first == again).all() and (first != other).any()


@pytest.mark.parametrize("data", ["(x.numpy(),)", "(x + 0,)"])
def test_a_script_whose_rows_cannot_be_selected_trains_on_all(data: str, tmp_path: Path, caplog):
    with closing(
        Site(tmp_path, LOOP.format(data="None", batches="[(x,)]").replace("model, data)", f"model, {data})"))
    ) as site:
        site.train("first", range(40))
        assert np.count_nonzero(site.train("second", range(41))) == 41
        assert "can't leave any out" in caplog.text


@pytest.mark.parametrize("kind", WITH_BATCHES)
def test_no_row_of_a_short_last_step_counts_more_than_others(kind: str, tmp_path: Path):
    with closing(Site(tmp_path, WITH_BATCHES[kind])) as site:
        counted = site.train("first", range(41))[:41]
    assert {*np.round(8 * counted, 3)} == ({1} if kind == "accumulation" else {1, 2})


@pytest.mark.parametrize(
    ("source", "rows"), [(TASK, 8), (LOOP.format(data="(x,)", batches="[(x[:2],)]"), 2)], ids=["task", "script"]
)
def test_a_result_says_how_many_rows_its_round_has_had(source: str, rows: int, tmp_path: Path):
    with closing(Site(tmp_path, source)) as site:
        site.train("first", range(40), **({"steps": 1} if source is TASK else {}))
    assert site.result.round_rows == rows
