"""Real processes: one of three sites has its columns in another order."""

from pathlib import Path

import pytest

from .sites import NAMES, begun

pytestmark = pytest.mark.release
RECIPE = 'name = "t"\ntask = "t"\nrounds = 1\n[cohort]\nmin = 3\n'
TASK = """
from pathlib import Path

import torch


class Task:
    criterion = torch.nn.MSELoss()

    def __init__(self, file=""):
        self.file = file

    def model(self):
        return torch.nn.Linear(2, 1)

    def data(self, split):
        dataset = torch.utils.data.TensorDataset(torch.eye(6, 2), torch.ones(6, 1))
        dataset.columns = Path(self.file).read_text().split()
        return dataset
"""


def test_a_masked_run_names_the_site_with_another_order_until_it_is_corrected(tmp_path: Path):
    task = tmp_path / "task.py"
    task.write_text(TASK)
    with begun(tmp_path, RECIPE) as sites:
        for name, header in zip(NAMES, ("weight height", "height weight", "height weight"), strict=True):
            (tmp_path / f"{name}.txt").write_text(header)
            sites.enroll(name, "--task", f"t={task}:Task", "--option", f"t.file={tmp_path / name}.txt")
            sites.join(name)
        refused = sites.run(f"{task}:Task", "--watch")["run"]
        assert refused["state"] == "failed" and "are in another order than at" in refused["reason"]

        (tmp_path / "site-0.txt").write_text("height weight")
        corrected = sites.run(f"{task}:Task", "--watch", "--set", "seed=1")["run"]
        assert (corrected["state"], corrected["other_names"]) == ("finished", [])
