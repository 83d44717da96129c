"""Kaplan-Meier curves."""

from __future__ import annotations

import math
from collections.abc import Iterator

from ..survival import Curve, LogRank
from .base import Model
from .texts import Note, p_text


class SurvivalCurves(Model):
    """Kaplan-Meier curves.

    Attributes:
        formula: The formula.
        time: The column or expression with the time, in the `unit`.
        by: The column or expression that divides the rows into groups; empty for one curve.
        times: The times to report, if they were chosen.
        curves: One for each group that has rows.
        log_rank: The test, if there are groups and three or more sites can compare them.
    """

    formula: str
    time: str
    unit: str
    by: str
    times: list[float]
    curves: list[Curve]
    log_rank: LogRank | None

    @property
    def grid(self) -> list[float]:
        """The times to draw: until the last one to report, or else while a tenth of the people are at risk."""
        at_risk: dict[float, int] = {}
        for curve in self.curves:
            for point in curve.points:
                at_risk[point.time] = at_risk.get(point.time, 0) + point.at_risk

        if self.times:
            end = max(self.times)
        else:
            end = max(time for time, people in at_risk.items() if people >= self.rows / 10)
        return sorted(time for time in at_risk if time <= end)

    @property
    def ticks(self) -> list[float]:
        """Up to eight times of the grid at equal distances from 0; the whole grid if it has no such times.

        More ticks are better, but reaching the grid's end counts for more than two additional ticks.
        """
        grid = self.grid
        candidates: list[list[float]] = []
        for step in grid:
            if step > grid[-1] / 8:
                ticks = _multiples_until(step, grid[-1])
                if set(ticks) <= set(grid):
                    candidates.append(ticks)

        def score(ticks: list[float]) -> float:
            reaches_end = ticks[-1] == grid[-1]
            return len(ticks) + 2.5 if reaches_end else len(ticks)

        return max(candidates, key=score, default=grid)

    @property
    def error(self) -> float:
        """The largest possible distance of a curve from the exact estimate, at the times of `grid`."""
        end = self.grid[-1]
        return max(point.error for curve in self.curves for point in curve.points if point.time <= end)

    def note_values(self) -> Iterator[Note]:
        """Yield the notes on the rows, the log-rank test and the rounding, each as its key in NOTES and its values."""
        yield from self._sample_notes()

        needed_columns = filter(None, (self.time, self.outcome, self.by))
        yield "complete", {"columns": ", ".join(map(self.label, needed_columns))}

        if test := self.log_rank:
            yield "log_rank", {"chi2": f"{test.chi2:.2f}", "df": test.df, "p": p_text(test.p)}
        elif len(self.curves) > 1:
            yield "no_log_rank", {}

        error_percent = math.ceil(self.error * 1000) / 10  # rounded up to one decimal
        yield "grid", {"limit": self.min_people, "error": f"{error_percent:g}"}
        yield from super().note_values()


def _multiples_until(step: float, end: float) -> list[float]:
    """Return 0, step, 2 * step and so on until `end`, without floating-point noise, to compare them with the grid."""
    steps = int(end / step + 1e-9)
    return [float(f"{n * step:.12g}") for n in range(steps + 1)]
