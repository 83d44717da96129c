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
        for point in (point for curve in self.curves for point in curve.points):
            at_risk[point.time] = at_risk.get(point.time, 0) + point.at_risk
        end = max(self.times or [time for time, people in at_risk.items() if people >= self.rows / 10])
        return sorted(time for time in at_risk if time <= end)

    @property
    def ticks(self) -> list[float]:
        """Up to eight times of the grid at equal distances from 0, if possible with its end."""
        grid = self.grid
        options = list[list[float]]()
        for step in (time for time in grid if time > grid[-1] / 8):
            if {*(ticks := [float(f"{n * step:.12g}") for n in range(int(grid[-1] / step + 1e-9) + 1)])} <= {*grid}:
                options.append(ticks)
        return max(options, key=lambda ticks: len(ticks) + 2.5 * (ticks[-1] == grid[-1]), default=grid)

    @property
    def error(self) -> float:
        """The largest possible distance of a curve from the exact estimate, at the times of `grid`."""
        end = self.grid[-1]
        return max(point.error for curve in self.curves for point in curve.points if point.time <= end)

    def note_values(self) -> Iterator[Note]:
        yield from self._basis()
        yield "complete", {"columns": ", ".join(map(self.label, filter(None, (self.time, self.outcome, self.by))))}
        if test := self.log_rank:
            yield "log_rank", {"chi2": f"{test.chi2:.2f}", "df": test.df, "p": p_text(test.p)}
        elif len(self.curves) > 1:
            yield "no_log_rank", {}
        yield "grid", {"limit": self.min_people, "error": f"{math.ceil(self.error * 1000) / 10:g}"}
        yield from super().note_values()
