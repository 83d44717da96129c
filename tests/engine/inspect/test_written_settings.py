"""A site reports only the settings that don't depend on its data."""

from pathlib import Path

import pytest

from murmur.engine.inspect.profile import profile_of
from murmur.engine.inspect.written_settings import site_report
from murmur.engine.task.task import load_task
from murmur.protocol.recipes.choices import Choices
from murmur.protocol.recipes.profile import OwnLoader, TaskReport

TASK = """
import torch
from torch.utils.data import DataLoader, TensorDataset

RATE = 0.1
NAMES = ["nevus", "sarcoma"]
rows = TensorDataset(torch.ones(10, 10), torch.ones(10).long())

class Own:
    criterion = torch.nn.CrossEntropyLoss()
    def model(self): return torch.nn.Linear(10, 2)
    def optimizer(self, model): return torch.optim.Adam(model.parameters(), {lr})
    def data(self, split): return DataLoader(rows, {loader})
    def metrics(self, output, target):
        found = {{"hits": (1, 1), NAMES[target[0]]: (1, 1)}}
        if target.any():
            found["recall"] = (1, 1)
        return found
"""


def report_of(folder: Path, lr: str = "lr=RATE", loader: str = "4, drop_last=True") -> TaskReport:
    (folder / "own.py").write_text(TASK.format(lr=lr, loader=loader))
    reference = f"{folder}/own.py:Own"
    profile = profile_of(load_task(reference, {}), Choices(chosen={}))
    assert profile.metrics == ("hits", "sarcoma", "recall")
    return site_report(profile, reference)


def test_written_values_are_reported_but_no_name_that_shows_a_label(tmp_path: Path):
    report = report_of(tmp_path)
    assert (report.optimizer.name, report.optimizer.lr) == ("Adam", 0.1)
    assert report.loader == OwnLoader(batch_size=4, drop_last=True)
    assert report.metrics == ("hits",)


@pytest.mark.parametrize("lr", ["1 / len(rows)", "lr=RATE if len(rows) < 100 else 0.01"])
def test_a_computed_value_stays_at_the_site_even_if_the_code_has_that_number(tmp_path: Path, lr: str):
    report = report_of(tmp_path, lr, "batch_size=min(32, len(rows)), drop_last=len(rows) % 3 == 1")
    assert (report.optimizer.lr, report.loader) == (0, OwnLoader())
