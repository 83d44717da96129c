"""How long tests take: `durations.csv`, CI's budget, and a plugin that measures them and prints the time by folder.

A stored duration is the sum of its tests' wall times, while other workers share the two cores.
"""

import csv
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import pytest

from .sets import Part, part_of, selected_device

FILE = Path(__file__).with_name("durations.csv")
# CI has 40 minutes. The installation, the checks and the starts of pytest take 12, and 4 are left for a slow day.
CI_BUDGET_MINUTES = 24


class Duration(NamedTuple):
    tests: int = 0
    seconds: float = 0.0


def read_durations(file: Path = FILE) -> dict[Part, Duration]:
    with file.open(newline="") as lines:
        return {
            Part(row["file"], row["device"], row["set"]): Duration(int(row["tests"]), float(row["seconds"]))
            for row in csv.DictReader(lines)
        }


def write_durations(durations: Mapping[Part, Duration], file: Path = FILE) -> None:
    with file.open("w", newline="") as lines:
        writer = csv.writer(lines, lineterminator="\n")
        writer.writerow([*Part._fields, *Duration._fields])
        for part, duration in sorted(durations.items()):
            writer.writerow([*part, duration.tests, f"{duration.seconds:.1f}"])


def minutes_for(part: Part, duration: Duration) -> float:
    """Return how much a part lengthens its run. The Makefile gives `make test` two workers, and other sets three."""
    workers = 2 if (part.device, part.set) == ("cpu", "quick") else 3
    return duration.seconds / workers / 60


def add_options(parser: pytest.Parser) -> None:
    parser.addoption(
        "--store-durations",
        choices=("new", "all"),
        help=f"update {FILE.name}, for all tests that run or only where their number has changed",
    )
    parser.addoption("--check-durations", action="store_true", help=f"fail if {FILE.name} lacks a slow test of CI")


class Stopwatch:
    """The plugin. A worker notes each test's part, and the main process adds up the times."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._measured = defaultdict[Part, Duration](Duration)

    @pytest.hookimpl(tryfirst=True)  # before any test is deselected
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        for item in items:
            if part := part_of(item, selected_device(self._config)):
                item.user_properties.append(("part", list(part)))

        if self._config.getoption("check_durations") and (files := _files_with_unmeasured_tests(items)):
            raise pytest.UsageError(
                f"{FILE.name} lacks slow tests of {', '.join(files)}: measure them with `make test-changed`"
            )

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if fields := dict(report.user_properties).get("part"):  # the report of a crashed worker has none
            part = Part(*fields)
            tests, seconds = self._measured[part]
            is_new_test = report.when == "setup"
            self._measured[part] = Duration(tests + is_new_test, seconds + report.duration)

    def pytest_sessionfinish(self) -> None:
        which = self._config.getoption("store_durations")
        is_worker = hasattr(self._config, "workerinput")
        if not which or is_worker:
            return

        stored = read_durations()
        durations = {part: stored[part] for part in stored if (self._config.rootpath / part.file).exists()}
        for part, duration in self._measured.items():
            if which == "all" or duration.tests != stored.get(part, Duration()).tests:
                durations[part] = duration
        write_durations(durations)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """After a run of whole sets, print each folder's seconds beside the stored ones."""
        if self._config.args_source != pytest.Config.ArgsSource.TESTPATHS or not self._measured:
            return

        stored = read_durations()
        seconds = Counter[str]()
        stored_seconds = Counter[str]()
        for part, duration in self._measured.items():
            folder = "/".join(Path(part.file).parent.parts[:2])
            seconds[folder] += duration.seconds
            stored_seconds[folder] += stored.get(part, Duration()).seconds

        terminalreporter.section("seconds by folder, all workers together")
        for folder, total in seconds.most_common():
            terminalreporter.line(f"{folder:<20}{total:>6.0f}   (stored: {stored_seconds[folder]:.0f})")


def _files_with_unmeasured_tests(items: Iterable[pytest.Item]) -> list[str]:
    """Return the files in which CI has more tests than were measured. Those of `make test` are too quick to matter."""
    stored = read_durations()
    counts = Counter(part for item in items for device in ("cpu", "gpu") if (part := part_of(item, device)))
    files = set[str]()
    for part, count in counts.items():
        is_slow = part.is_in_ci and (part.device, part.set) != ("cpu", "quick")
        if is_slow and count > stored.get(part, Duration()).tests:
            files.add(part.file)
    return sorted(files)
