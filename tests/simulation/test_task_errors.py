"""A command shows a mistake in a task first, with the task's own line."""

import copy
import math
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import Dataset, TensorDataset
from typer import Exit

from murmur.clients.agent.failure_report import describe
from murmur.clients.trainer.trainer import TrainerFailed
from murmur.commands.output import exit_on_error
from murmur.engine.processes.rank_process import describe_failure
from murmur.engine.task.error_text import public_text
from murmur.protocol.errors import OperatorError
from murmur.protocol.site_errors import SEE_SITE
from murmur.simulation import simulate

# A cell that looks like a line of a traceback.
CELL = 'patient 7\n  File "patient.py", line 7, in positive'
CELL_ON_ONE_LINE = 'patient 7 File "patient.py", line 7, in positive'


class Plain:
    criterion = nn.CrossEntropyLoss()

    def model(self) -> nn.Module:
        return nn.Linear(2, 2)

    def data(self, split: str) -> Any:
        return TensorDataset(torch.ones(4, 2), torch.arange(4) % 2)


class MissingFile(Plain):
    def data(self, split: str) -> Any:
        return open("no-such-table.csv")


class WrongWidth(Plain):
    def model(self) -> nn.Module:
        return nn.Linear(3, 2)


class FloatClasses(Plain):
    def data(self, split: str) -> Any:
        return TensorDataset(torch.ones(4, 2), torch.zeros(4))


class Unreadable(Dataset[Any]):
    def __len__(self) -> int:
        return 4

    def __getitem__(self, row: int) -> Any:
        raise ValueError(CELL)


class FailsInLoader(Plain):
    workers = 1

    def data(self, split: str) -> Any:
        return Unreadable()


@pytest.mark.parametrize(
    ("task", "beginning", "code"),
    [
        (MissingFile, "FileNotFoundError: [Errno 2]", 'in data: `return open("no-such-table.csv")`'),
        (WrongWidth, "RuntimeError: addmm: mat1 and mat2 shapes", "in round 1 at a"),
        (FloatClasses, "RuntimeError: expected", "in round 1 at a"),
        (FailsInLoader, f"ValueError: {CELL_ON_ONE_LINE} at test_task", "in __getitem__: `raise ValueError(CELL)`"),
    ],
)
def test_the_first_line_has_the_error(
    task: Callable[[], Any], beginning: str, code: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(Exit), exit_on_error():
        simulate({"a": task()}, rounds=1, strategy={"name": "fedavg"})

    first_line, *others = capsys.readouterr().err.splitlines()
    assert first_line.startswith(f"error: the task failed: {beginning}") and code in first_line
    assert len(others) <= 6


def test_the_coordinator_learns_the_line_of_an_error_in_a_loader_process_but_not_its_message() -> None:
    with pytest.raises(ValueError) as caught:
        simulate({"a": FailsInLoader()}, rounds=1)
    line = Unreadable.__getitem__.__code__.co_firstlineno + 1
    assert public_text(caught.value) == f"ValueError (test_task_errors.py, line {line}, in __getitem__); {SEE_SITE}"

    told = describe_failure(caught.value, world=1)
    failed = TrainerFailed(0, told["kind"], told["detail"], headline=told["headline"], public=told["public"])
    _, shared_text = describe(failed, share=True)
    assert shared_text.startswith(f"ValueError: {CELL_ON_ONE_LINE} at test_task_errors.py, line {line}")


@pytest.mark.parametrize("train", [{}, {"warmup": 0.5}], ids=["in memory", "as at a site"])
def test_nan_in_the_data_is_not_blamed_on_the_learning_rate(train: dict[str, Any]) -> None:
    class HasNan(Plain):
        def data(self, split: str) -> Any:
            dataset = super().data(split)
            dataset.tensors[0][2, 1] = math.nan
            return dataset if split == "train" else None

    with pytest.raises(OperatorError, match=r"has such values \(the site's example 2\)") as caught:
        simulate({"a": HasNan()}, rounds=1, train=train, backend="sequential")
    assert public_text(caught.value) == (
        "training ended in NaN or infinity, and the training data has such values: fill them in, or remove these "
        "examples"
    )


def test_a_loop_that_trains_a_copy_is_told_so(caplog: pytest.LogCaptureFixture) -> None:
    class TrainsCopy(Plain):
        def train(self, context: Any) -> None:
            copy.deepcopy(context.model).bias.data += 1

    simulate({"a": TrainsCopy()}, rounds=1)
    assert "trained a copy of the model" in caplog.text and "fp16" not in caplog.text
