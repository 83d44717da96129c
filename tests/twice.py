"""Run pytest with the given arguments, then the tests that failed once more, alone.

A test may fail because its neighbours load the machine or share something with it. Such a test is listed; with
`--strict` as the first argument, it also fails the run. Nothing is repeated after more than MOST failures, a
file that can't be collected, a dead worker or an interrupted run. Otherwise the exit code is pytest's.
"""

from __future__ import annotations

import os
import runpy
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest

TIME_LIMIT = runpy.run_path(str(Path(__file__).with_name("time_limit.py")))
MOST = 5
ALONE = ("-n", "0", "--last-failed", "--last-failed-no-failures", "none")
PACKAGES = {"chromium is not installed": "chromium"}  # skipped tests that a system package would enable


class Failures:
    """The tests that failed, lacked a package or had no time; `broken` if something other than a test failed."""

    def __init__(self) -> None:
        self.names: dict[str, None] = {}  # used as an ordered set
        self.lacking: Counter[str] = Counter()
        self.not_started: list[str] = []
        self.broken = False

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self.names[report.nodeid] = None
        if report.skipped and isinstance(report.longrepr, tuple):
            reason = str(report.longrepr[2]).removeprefix("Skipped: ")
            self.lacking.update({PACKAGES[reason]: 1} if reason in PACKAGES else {})
            if reason == TIME_LIMIT["TIME_IS_UP"]:
                self.not_started.append(report.nodeid)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self.broken |= report.failed

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        self.broken |= bool(session.shouldfail or session.shouldstop)  # by -x, without workers

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, error: object) -> None:
        self.broken |= error is not None


def main(arguments: Sequence[str]) -> int:
    strict = arguments[:1] == ["--strict"]
    arguments = arguments[strict:]
    found = Failures()
    code = int(pytest.main([*arguments], plugins=[found]))
    if code == pytest.ExitCode.TESTS_FAILED and not found.broken and len(found.names) <= MOST:
        say("failed beside others; once more, alone", found.names)
        os.environ.pop(TIME_LIMIT["VARIABLE"], None)  # a failed test must not pass by being skipped
        code = subprocess.call([sys.executable, "-P", "-m", "pytest", *arguments, *ALONE])
        say("failed beside others, " + ("AND ALONE (see above)" if code else "PASSED ALONE"), found.names)
        code = code or int(strict)
    if found.not_started:
        say("DID NOT RUN, because the time was up", sorted(found.not_started))
    for package, count in found.lacking.items():
        print(f"\n{count} tests were skipped: install the package {package} to run them (apt install {package})")
    return code


def say(what: str, names: Sequence[str] | dict[str, None]) -> None:
    print(f"\n== {len(names)} {what}:", *names, sep="\n   ", flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
