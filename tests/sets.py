"""Which tests run: the options `--sets`, `--gpu` and `--only`. See docs/contributing/testing.md."""

import json
import os
import re
from collections.abc import Collection
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import pytest

SETS = ("quick", "slow", "release")
MARKS_OF_FILE = re.compile(r"^pytestmark = (?:\[\n(?: .*\n)*\]|.*)", re.MULTILINE)
MARK = re.compile(r"pytest\.mark\.(\w+)")


class Part(NamedTuple):
    """The tests of one file that run on one device, "cpu" or "gpu", in one set."""

    file: str
    device: str
    set: str

    @property
    def is_in_ci(self) -> bool:
        return self.set != "release"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sets", type=set_names, default="quick,slow", help=f"the sets to run, of {','.join(SETS)}")
    parser.addoption("--gpu", action="store_true", help="run the tests for GPUs instead of those for the CPU")
    parser.addoption("--only", type=read_parts, help="run only the parts that tests/changed.py has put in this file")
    parser.addoption("--import-all", action="store_true", help="also import the files without a selected test")


def set_names(text: str) -> list[str]:
    names = text.split(",")
    if not set(names) <= set(SETS):
        raise ValueError(text)
    return names


def read_parts(path: str) -> set[Part]:
    return {Part(*fields) for fields in json.loads(Path(path).read_text())}


def set_of(marks: Collection[str]) -> str:
    if "release" in marks:
        return "release"
    return "slow" if "slow" in marks else "quick"


def selected_device(config: pytest.Config) -> str:
    return "gpu" if config.getoption("gpu") else "cpu"


def part_of(item: pytest.Item, device: str) -> Part | None:
    """Return the part in which a test runs on this device; None if it is not for that device."""
    file = item.nodeid.partition("::")[0]
    marks = {mark.name: mark for mark in item.iter_markers()}
    if device == "cpu":
        return None if "gpu" in marks else Part(file, device, set_of(marks))

    on_gpu = marks.get("gpu") or marks.get("also_on_gpu")
    if on_gpu is None:
        return None
    return Part(file, device, on_gpu.kwargs.get("in_set", set_of(marks)))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Don't import a file if its text shows that none of its tests will run."""
    if not collection_path.match("test_*.py") or config.getoption("import_all"):
        return None
    source = collection_path.read_text(encoding="utf-8")
    marks_of_file = MARK.findall("".join(MARKS_OF_FILE.findall(source)))

    if config.getoption("gpu"):
        suits_device = bool({"gpu", "also_on_gpu"} & set(MARK.findall(source)))
    else:
        suits_device = "gpu" not in marks_of_file
    file = collection_path.relative_to(config.rootpath).as_posix()
    possible_sets = SETS[SETS.index(set_of(marks_of_file)) :]  # a test's own marks can move it to a later set
    possible_parts = [Part(file, selected_device(config), name) for name in possible_sets]
    may_run = suits_device and any(_is_wanted(part, config) for part in possible_parts)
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
    part = part_of(item, selected_device(item.config))
    if part is None or not _is_wanted(part, item.config):
        return False
    if item.get_closest_marker("monai") and not find_spec("monai"):
        return False
    other_kind_of_gpu = "real_gpu" if "STAND_IN_GPUS" in os.environ else "stand_in_gpu"
    return part.device == "cpu" or item.get_closest_marker(other_kind_of_gpu) is None


def _is_wanted(part: Part, config: pytest.Config) -> bool:
    only = config.getoption("only")
    return part.set in config.getoption("sets") and (only is None or part in only)
