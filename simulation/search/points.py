"""Simulates the points of a sweep or a comparison, and keeps their results, so that a second call continues."""

import json
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Protocol

from .sweep import SweepResult, Value


class Point(Protocol):
    """One simulation among several."""

    @property
    def params(self) -> Mapping[str, Value]:
        """What sets it apart from the others, by name."""
        ...

    @property
    def key(self) -> str:
        """A hash of everything that decides its result. It names the point's files."""
        ...


class Runner[P: Point](Protocol):
    """Simulates points, and yields each one with its result as soon as it ends."""

    def __call__(self, points: Sequence[P], /) -> Generator[tuple[P, SweepResult]]: ...


def run_points[P: Point](points: Sequence[P], folder: Path | None, runner: Runner[P]) -> list[SweepResult]:
    """Return the result of each point, in their order, and simulate only those that have none in the folder yet.

    Failures are not kept, so the next call repeats them. Without a folder, all points are simulated.
    """
    results: dict[str, SweepResult] = {}
    if folder is not None:
        (folder / "points").mkdir(parents=True, exist_ok=True)
        for point in points:
            path = point_file(folder, point, ".json")
            if path.exists():
                results[point.key] = parse_output(point, path.read_text())

    # A damaged file has no history, and its point is simulated again.
    results = {key: result for key, result in results.items() if result.history}
    remaining = [point for point in points if point.key not in results]
    with closing(runner(remaining)) as new_results:
        for point, result in new_results:
            results[point.key] = result
            if folder is not None and result.history:
                write_atomically(point_file(folder, point, ".json"), json.dumps(result.history))
    return [results[point.key] for point in points]


def point_file(folder: Path, point: Point, suffix: str) -> Path:
    return folder / "points" / f"{point.key}{suffix}"


def parse_output(point: Point, output: str) -> SweepResult:
    """Parse the last line of a simulation's output, which is its history as JSON, or its error."""
    last_line = output.strip().rpartition("\n")[2]
    try:
        history = json.loads(last_line)
    except ValueError:
        history = None

    if isinstance(history, dict):
        return SweepResult(params=point.params, history=history)
    return SweepResult(params=point.params, reason=last_line.removeprefix("error: ") or "the process was killed")


def write_atomically(path: Path, text: str) -> None:
    partial = path.with_suffix(".new")
    partial.write_text(text)
    partial.replace(path)
