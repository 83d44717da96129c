"""Which tests run: the options `--sets` and `--gpu`. See docs/contributing/testing.md."""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from pathlib import Path

import pytest

SETS = ("quick", "slow", "release")
MARKS_OF_FILE = re.compile(r"^pytestmark = (?:\[\n(?: .*\n)*\]|.*)", re.MULTILINE)
MARK = re.compile(r"pytest\.mark\.(\w+)")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sets", type=set_names, default="quick,slow", help=f"the sets to run, of {','.join(SETS)}")
    parser.addoption("--gpu", action="store_true", help="run the tests for GPUs instead of those for the CPU")


def set_names(text: str) -> list[str]:
    names = text.split(",")
    if not set(names) <= set(SETS):
        raise ValueError(text)
    return names


def set_of(marks: Collection[str]) -> str:
    if "release" in marks:
        return "release"
    return "slow" if "slow" in marks else "quick"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Don't import a file if its text shows that none of its tests will run."""
    if not collection_path.match("test_*.py"):
        return None
    source = collection_path.read_text(encoding="utf-8")
    marks_of_file = MARK.findall("".join(MARKS_OF_FILE.findall(source)))

    if config.getoption("gpu"):
        suits_device = bool({"gpu", "also_on_gpu"} & set(MARK.findall(source)))
    else:
        suits_device = "gpu" not in marks_of_file
    possible_sets = SETS[SETS.index(set_of(marks_of_file)) :]  # a test's own marks can move it to a later set
    may_run = suits_device and any(name in config.getoption("sets") for name in possible_sets)
    return None if may_run else True


def pytest_itemcollected(item: pytest.Function) -> None:
    """A test with PostgreSQL or several ranks is slow without a marker."""
    given = item.callspec.params if hasattr(item, "callspec") else {}
    in_ranks = "in_ranks" in item.fixturenames or given.get("where") == "in_ranks"
    if in_ranks or given.get("database") == "postgres":
        item.add_marker("slow")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    config.hook.pytest_deselected(items=[item for item in items if not _is_selected(item)])
    items[:] = filter(_is_selected, items)


def _is_selected(item: pytest.Item) -> bool:
    marks = {mark.name: mark for mark in item.iter_markers()}
    sets = item.config.getoption("sets")
    if not item.config.getoption("gpu"):
        return "gpu" not in marks and set_of(marks) in sets

    on_gpu = marks.get("gpu") or marks.get("also_on_gpu")
    other_kind_of_gpu = "real_gpu" if "STAND_IN_GPUS" in os.environ else "stand_in_gpu"
    if on_gpu is None or other_kind_of_gpu in marks:
        return False
    return on_gpu.kwargs.get("in_set", set_of(marks)) in sets
