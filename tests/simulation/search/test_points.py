"""Running the points of a sweep, and continuing."""

from collections.abc import Generator, Sequence
from pathlib import Path
from typing import NamedTuple

import pytest

from murmur.simulation.search.points import parse_output, run_points
from murmur.simulation.search.sweep import SweepResult


class Named(NamedTuple):
    key: str

    @property
    def params(self) -> dict[str, str]:
        return {"name": self.key}


POINTS = [Named(key) for key in "abc"]


def test_a_second_call_repeats_only_what_failed_or_is_damaged(tmp_path: Path) -> None:
    started: list[str] = []

    def runner(points: Sequence[Named]) -> Generator[tuple[Named, SweepResult]]:
        for point in reversed(points):
            started.append(point.key)
            yield point, parse_output(point, "error: full disk" if point.key == "b" else 'a warning\n{"versions": []}')

    assert [result.reason for result in run_points(POINTS, tmp_path, runner)] == ["", "full disk", ""]
    (tmp_path / "points" / "a.json").write_text('{"vers')
    assert [result.reason for result in run_points(POINTS, tmp_path, runner)] == ["", "full disk", ""]
    assert started == [*"cba", *"ba"]


@pytest.mark.parametrize(("output", "reason"), [("", "the process was killed"), ("0.5\n", "0.5")])
def test_output_without_a_history_is_a_failure(output: str, reason: str) -> None:
    assert parse_output(POINTS[0], output) == SweepResult(params={"name": "a"}, reason=reason)
