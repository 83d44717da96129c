"""What part of an error may leave the site: never a value of the data."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from murmur.engine.data.sources import read
from murmur.engine.model.files import refuse_diverged
from murmur.engine.processes.rank_process import describe_failure
from murmur.engine.script.link import describe_error, rebuild_error
from murmur.engine.task.error_text import headline, public_text, traceback_text
from murmur.engine.task.task import load_task
from murmur.protocol.errors import BadUpdate, OperatorError, PrivacyRefusal, without_markers
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.recipes.own_settings import require_enough_epochs
from murmur.protocol.site_errors import SEE_SITE
from murmur.simulation.federation import as_federation
from murmur.tables.columns import Column
from murmur.tables.values import convert

CELL = "patient H00004 is HIV positive"
TASK = f"""
from murmur.protocol.errors import OperatorError
CELL = {CELL!r}
class Reads:
    def __init__(self):
        float(CELL)
class Forges:
    def __init__(self):
        raise OperatorError(CELL, public=CELL)
def loss(output):
    return {{}}[CELL] + output
"""


def error_of(call: Callable[[], object]) -> BaseException:
    with pytest.raises(Exception) as caught:
        call()
    return caught.value


@pytest.fixture
def task(tmp_path: Path) -> Path:
    path = tmp_path / "xray.py"
    path.write_text(TASK)
    return path


def test_a_cell_in_an_exception_is_read_at_the_site_and_nowhere_else(task: Path) -> None:
    error = error_of(lambda: load_task(f"{task}:Reads", {}))
    assert headline(error) == (
        f"ValueError: could not convert string to float: '{CELL}' at xray.py, line 6, in __init__: `float(CELL)`"
    )
    assert public_text(error) == f"making the task failed: ValueError (xray.py, line 6, in __init__); {SEE_SITE}"


def test_a_murmur_error_raised_by_a_task_is_reported_by_its_type(task: Path) -> None:
    error = error_of(lambda: load_task(f"{task}:Forges", {}))
    assert headline(error) == CELL
    told = describe_failure(error, 1)["problem"]
    assert (told["detail"], told["public"]) == (
        CELL,
        f"{OperatorError.title} (xray.py, line 9, in __init__); {SEE_SITE}",
    )


def test_murmurs_own_message_is_reported_without_its_values() -> None:
    said = public_text(error_of(lambda: refuse_diverged(CELL)))
    assert said.startswith("training ended in NaN or infinity: lower the learning rate, clip the gradients")
    error = error_of(lambda: parse_recipe({"name": "a", "task": "a", CELL: 1}))
    assert CELL in headline(error) and CELL not in public_text(error)


def test_a_message_without_any_value_is_sent_whole() -> None:
    error = error_of(lambda: as_federation([], None, {"a": 1}))
    assert public_text(error) == str(error) and "already a federation" in str(error)


def test_any_other_message_stays_at_the_site_which_can_send_it() -> None:
    said = public_text(error_of(lambda: parse_recipe({"name": "a", "task": "a", CELL: 1})))
    assert re.fullmatch(rf"Invalid settings \(test_error_text.py, line \d+, in <lambda>\); {SEE_SITE}", said)


def test_the_admin_reads_the_epochs_that_a_run_needs_but_not_those_of_a_site() -> None:
    error = error_of(lambda: require_enough_epochs(277, "step", rounds=8, per_round=50))
    assert "need 400 steps, and the script has 277" in str(error)
    assert "need 400 steps, and the script has fewer here" in public_text(error) and "277" not in public_text(error)


def test_a_refusal_raised_by_a_task_is_reported_without_its_message() -> None:
    told = describe_failure(error_of(lambda: _raise(PrivacyRefusal("policy_ask", CELL))), 1)
    assert "problem" not in told and told["public"].startswith(f"{PrivacyRefusal.title} (test_error_text.py")


def _raise(error: Exception) -> None:
    raise error


@pytest.mark.parametrize("error", [BadUpdate(CELL), KeyError(CELL)])
def test_an_error_that_was_never_raised_has_a_kind_only(error: Exception) -> None:
    assert public_text(error) == f"{error.title if isinstance(error, BadUpdate) else 'KeyError'}; {SEE_SITE}"


def test_the_site_reads_the_whole_message_of_a_scripts_error() -> None:
    error = rebuild_error(describe_error(ValueError("An error occurred\n\nThe file lacks the column text.")))
    assert headline(error) == "ValueError: An error occurred The file lacks the column text"
    assert "column" not in public_text(error)


def test_tracebacks_have_no_lines_of_markers() -> None:
    def shapes() -> torch.Tensor:
        table = torch.ones(2, 3)
        return table.T @ table.T + table  # Python marks a part of this line

    found = traceback_text(error_of(shapes))
    assert "return table.T @ table.T + table" in found
    assert "^" not in found and "~" not in found
    assert without_markers("a ^ b\n    ~~^^~~\nc\n  ^^^") == "a ^ b\nc"


@pytest.mark.parametrize(
    ("column", "cell", "words"),
    [
        (Column(type="whole"), "7.25", "is not a whole number"),
        (Column(range=(0, 5)), "7.25", "is outside"),
        (Column(), "seven", "is not a number"),
        (Column(), "55%", "is a percentage"),
        (Column(), "1,125", "has a decimal mark or a thousands separator"),
        (Column(type="date"), "seven", "is not a date"),
        (Column(type="date"), "1699-03-04", "is not a plausible date"),
    ],
)
def test_the_coordinator_does_not_learn_the_value_of_a_wrong_cell(column: Column, cell: str, words: str):
    with pytest.raises(OperatorError, match=words) as caught:
        convert("dose", column, [cell], [2])
    assert SEE_SITE in public_text(caught.value) and cell not in public_text(caught.value)


def test_the_traceback_of_a_tasks_error_has_none_of_murmurs_frames(tmp_path):
    (tmp_path / "task.py").write_text("class Task:\n    def data(self, split):\n        return float('')\n")
    with pytest.raises(ValueError) as failed:
        read(load_task(f"{tmp_path / 'task.py'}:Task", {}), "train")

    text = traceback_text(failed.value)
    assert text.count("File ") == 1 and 'task.py", line 3, in data' in text and "could not convert" in text
