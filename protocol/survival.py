"""The parts of a result with Kaplan-Meier curves."""

import math

from pydantic import BaseModel


class Point(BaseModel, frozen=True):
    """A curve at one time of the grid.

    Attributes:
        at_risk: The people with this time or a later one, from rounded counts.
        survival: The share without the event, with its 95 % confidence interval from `low` to `high`, which
            is widened to include the error of the rounded counts.
        bounds: The Kaplan-Meier estimate from exact counts and times lies between these two values.
    """

    time: float
    at_risk: int
    survival: float
    low: float
    high: float
    bounds: tuple[float, float]

    @property
    def error(self) -> float:
        """The largest possible distance of `survival` from the exact estimate."""
        return max(abs(self.survival - bound) for bound in self.bounds)


class Curve(BaseModel, frozen=True):
    """One group's curve. `rows` and `events` are exact. Its `points` end where few people are at risk."""

    code: str
    label: str
    rows: int
    events: int
    points: list[Point]

    def at(self, time: float) -> Point | None:
        """Return the point at a time of the grid; None after the curve's end."""
        return next((point for point in self.points if point.time == time), None)

    @property
    def median(self) -> tuple[float, float | None]:
        """The times between which the median lies. The second is None if it may be after the curve's end."""
        times_before = [point.time for point in self.points if point.bounds[0] > 0.5]
        times_after = (point.time for point in self.points if point.bounds[1] <= 0.5)
        return max(times_before, default=0.0), next(times_after, None)


class LogRank(BaseModel, frozen=True):
    """The log-rank test, stratified by site. It uses exact times, which stay at the sites."""

    chi2: float
    df: int
    p: float


def error_text(error: float) -> str:
    """Return a curve's error in percentage points, rounded up to one decimal."""
    return f"{math.ceil(1000 * error) / 10:.1f}"
