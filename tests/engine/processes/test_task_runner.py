"""A masked job's result describes the rows that it has trained on."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from murmur.engine.compute.ranks import Ranks
from murmur.engine.processes.task_runner import TaskRunner
from murmur.engine.task.job import Job
from murmur.protocol.recipes.training import Train
from murmur.protocol.row_sketch import RowSketch
from tests.scripts import write

SCRIPT = """
import sys, numpy as np, torch, murmur
rows = torch.tensor(np.loadtxt(sys.argv[1], "float32"))
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(rows[:, :2], rows[:, 2:]), batch_size=8)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for epoch in murmur.epochs(range(2), model, loader):
    for x, y in loader:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
"""


@pytest.mark.slow
def test_a_script_that_reads_an_edited_row_for_its_next_run_reports_it(tmp_path: Path):
    table = tmp_path / "rows.txt"
    rows = np.random.default_rng(0).random((40, 3))
    np.savetxt(table, rows)
    runner = TaskRunner(Ranks.alone("cpu"), str(write(tmp_path, SCRIPT)), {"args": [str(table)]}, {})

    model = tmp_path / "model.safetensors"
    settings = {"train": Train(), "mu": 0.0, "metrics": (), "seed": 0, "client": "a", "round": 0}
    creation = Job(id="", kind="create", model=model, update=model, random_only=False, **settings)
    runner.run(creation, report=None, stop=None)

    def rows_in(run: str) -> RowSketch:
        job = replace(creation, kind="train", run=run, round=1, rounds=2, is_masked=True)
        job = replace(job, update=tmp_path / f"{run}-update")
        return RowSketch.model_validate_json(runner.run(job, report=None, stop=None).rows)

    before = rows_in("first")
    rows[7, 0] += 1
    np.savetxt(table, rows)

    assert rows_in("second").changed_rows(before) == 1
