"""Lets a run end in time on a slow machine: no test starts after the Unix time in the variable TESTS_UNTIL.

`.ci/run` sets it for the GPU tests and the slow tests only. `twice.py` lists the tests that did not start.
"""

import os
import time

import pytest

VARIABLE = "TESTS_UNTIL"
TIME_IS_UP = "the run's time is up"


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    if time.time() > float(os.environ.get(VARIABLE) or "inf"):
        pytest.skip(TIME_IS_UP)
