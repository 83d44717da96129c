"""The hash of a task's code, and the options that a recipe may set."""

import hashlib
import sys
from pathlib import Path
from typing import Any

import pytest

from murmur.engine.task.task import load_task
from murmur.engine.task.task_code import code_digest, task_code
from murmur.protocol.errors import OperatorError

TASK = """
class Task:
    shared_options = ("size",)

    def __init__(self, file="", size=1):
        self.file, self.size = file, size

    def data(self, split): ...
"""


def test_the_hash_of_one_file_is_its_sha256_on_every_system(tmp_path: Path) -> None:
    (tmp_path / "unix.py").write_text(TASK)
    (tmp_path / "windows.py").write_text(TASK, newline="\r\n")
    expected = f"{hashlib.sha256(TASK.encode()).hexdigest()}:Task"
    assert task_code(f"{tmp_path}/unix.py:Task") == task_code(f"{tmp_path}/windows.py:Task") == expected


@pytest.mark.parametrize("line", ["from . import scale", "from .scale import FACTOR", "def f():\n import wards.scale"])
def test_the_hash_covers_imported_files_without_importing_them(
    line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (package := tmp_path / "wards").mkdir()
    for name, text in {"__init__": "", "task": f"import torch\n{line}", "scale": "FACTOR = 1", "unused": ""}.items():
        (package / f"{name}.py").write_text(text)
    (tmp_path / "task.py").write_text("from wards.task import Task")
    monkeypatch.syspath_prepend(tmp_path)  # pyright: ignore[reportUnknownMemberType]: untyped in pytest
    references = "wards.task:Task", f"{tmp_path}/task.py:Task"
    before = [*map(code_digest, references)]
    (package / "unused.py").write_text("FACTOR = 3")
    assert [*map(code_digest, references)] == before
    (package / "scale.py").write_text("FACTOR = 255")
    assert len({*before, *map(code_digest, references), ""}) == 5
    assert "wards" not in sys.modules


@pytest.mark.parametrize("reference", ["", "missing.py:Task", "no_such_package.task:Task", "study:map.toml", "nothing"])
def test_a_task_without_a_file_has_no_hash(reference: str) -> None:
    assert task_code(reference) == ""


def test_a_recipe_sets_only_shared_options(tmp_path: Path) -> None:
    (tmp_path / "task.py").write_text(TASK)
    task: Any = load_task(f"{tmp_path}/task.py:Task", {"file": "own.csv", "size": 2}, {"size": 3})
    assert (task.file, task.size) == ("own.csv", 3)
    with pytest.raises(OperatorError, match=r"task_options\.file, which the task does not share"):
        load_task(f"{tmp_path}/task.py:Task", {}, {"file": "other.csv"})
