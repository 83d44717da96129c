"""Each test is in exactly one set, and a file without a selected test is not imported."""

import os
import re
import shutil
import subprocess
import sys
from itertools import combinations, product
from pathlib import Path

import pytest

from .matrices import covering_cases

pytestmark = pytest.mark.slow

FILES = {
    "mixed": "def test_a(): ...\n@MARK.slow\ndef test_b(): ...\n@MARK.also_on_gpu(in_set='release')\ndef test_c(): ...",
    "slow": "pytestmark = [\n    MARK.slow,\n]\ndef test_d(): ...\n@MARK.release\ndef test_e(): ...",
    "device": "pytestmark = MARK.gpu\ndef test_f(): ...",
}


@pytest.mark.parametrize(
    ("options", "tests", "imported"),
    [
        ("--sets quick", "ac", {"mixed"}),
        ("--sets slow", "bd", {"mixed", "slow"}),
        ("--sets release", "e", {"mixed", "slow"}),
        ("--gpu", "f", {"mixed", "device"}),
        ("--gpu --sets release", "c", {"mixed", "device"}),
        ("--sets quick --import-all", "ac", {"mixed", "slow", "device"}),
        ("--sets quick,slow,release --only parts.json", "e", {"slow"}),
    ],
)
def test_the_options_select_tests_and_files(tmp_path: Path, options: str, tests: str, imported: set[str]):
    shutil.copy(Path(__file__).with_name("sets.py"), tmp_path / "conftest.py")
    (tmp_path / "parts.json").write_text('[["test_slow.py", "cpu", "release"]]')
    for name, source in FILES.items():
        start = f"import pytest\nprint('imported {name}')\n"
        (tmp_path / f"test_{name}.py").write_text(start + source.replace("MARK", "pytest.mark"))

    command = [sys.executable, "-m", "pytest", "--collect-only", "-qs", *options.split()]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    printed = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True)

    assert "".join(re.findall(r"::test_(\w)", printed)) == tests
    assert set(re.findall(r"imported (\w+)", printed)) == imported


@pytest.mark.parametrize(("axes", "size", "at_most"), [(("abcde", "fgh"), 1, 5), (("abc", "def", "ghi", "jk"), 2, 12)])
def test_a_selection_covers_its_matrix(axes: tuple[str, ...], size: int, at_most: int):
    cases = list(product(*axes))
    chosen = [cases[position] for position in covering_cases(cases)]
    assert len(chosen) <= at_most
    for case in cases:
        for values in combinations(case, size):
            assert any(set(values) <= set(other) for other in chosen), values


def test_a_limited_selection_has_different_values():
    cases = list(product("abc", "def"))
    assert [cases[position] for position in sorted(covering_cases(cases, at_most=2))] == [("a", "d"), ("b", "e")]
