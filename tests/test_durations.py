"""CI's set fits its budget, and a new slow test can't escape the measurement."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from .durations import CI_BUDGET_MINUTES, Duration, minutes_for, read_durations, write_durations
from .sets import Part

HERE = Path(__file__).parent
CONFTEST = """
from . import durations, sets
from .sets import pytest_collection_modifyitems, pytest_ignore_collect

def pytest_addoption(parser):
    sets.pytest_addoption(parser)
    durations.add_options(parser)

def pytest_configure(config):
    config.pluginmanager.register(durations.Stopwatch(config))
"""
TESTS = """
import time, pytest
def test_a(): ...
@pytest.mark.slow
def test_b(): time.sleep(0.2)
@pytest.mark.slow
def test_c(): time.sleep(0.2)
"""
QUICK = Part("tests/test_new.py", "cpu", "quick")
SLOW = Part("tests/test_new.py", "cpu", "slow")


def test_the_set_of_ci_fits_its_budget():
    minutes = sum(minutes_for(part, duration) for part, duration in read_durations().items() if part.is_in_ci)
    assert minutes <= CI_BUDGET_MINUTES, "replace a slow test, or give the new one the marker `release`"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A project with these plugins, in which one of two slow tests is measured."""
    folder = tmp_path / "tests"
    folder.mkdir()
    for name in ("__init__.py", "sets.py", "durations.py"):
        shutil.copy(HERE / name, folder)
    (folder / "conftest.py").write_text(CONFTEST)
    (folder / "test_new.py").write_text(TESTS)
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = tests")
    deleted = Part("tests/test_deleted.py", "cpu", "slow")
    write_durations({QUICK: Duration(1, 99), SLOW: Duration(1, 0), deleted: Duration(1, 1)}, folder / "durations.csv")
    return tmp_path


def run_pytest(project: Path, *options: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", *options]
    return subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True)


@pytest.mark.slow
def test_a_new_slow_test_fails_the_check_until_it_is_measured(project: Path):
    check = ("--import-all", "--check-durations", "-k", "test_a")
    refused = run_pytest(project, *check)
    assert refused.returncode and "lacks slow tests of tests/test_new.py" in refused.stderr

    measured = run_pytest(project, "--store-durations", "new", "-p", "xdist", "-n", "2")
    assert "seconds by folder" in measured.stdout
    durations = read_durations(project / "tests" / "durations.csv")
    assert durations.keys() == {QUICK, SLOW}
    assert durations[QUICK] == Duration(1, 99)
    assert durations[SLOW].tests == 2 and durations[SLOW].seconds >= 0.4
    assert run_pytest(project, *check).returncode == 0


@pytest.mark.slow
def test_the_check_notices_a_broken_import_of_a_test_that_ci_does_not_run(project: Path):
    marks = "pytestmark = [pytest.mark.gpu, pytest.mark.release]"
    (project / "tests" / "test_rare.py").write_text(f"import pytest, renamed\n{marks}")
    assert run_pytest(project, "-k", "test_a").returncode == 0
    assert "No module named 'renamed'" in run_pytest(project, "--import-all", "-k", "test_a").stdout
