"""Kaplan-Meier curves."""

import math
from collections.abc import Iterator

from ..survival import Curve, LogRank, error_text
from .base import Model
from .texts import Note, p_text

MANY_AT_RISK = 50  # people in a group; with fewer, the error of a curve grows quickly
YEAR = {"days": 365, "months": 12}  # the length of a year on the grid, by the time's unit
TICK_STEPS = {  # round distances between ticks; other units have decimal ones
    "days": (1, 2, 7, 14, 30, 90, 365, 730, 1825, 3650, 7300),
    "months": (1, 3, 6, 12, 24, 60, 120, 240),
}
MOST_TICK_STEPS = 8  # on the time axis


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
            end = max((time for time, people in at_risk.items() if people >= self.rows / 10), default=0.0)
        return sorted(time for time in {0.0, *at_risk} if time <= end)

    @property
    def ticks(self) -> list[float]:
        """Round times of the grid at equal distances from 0: as many as fit, or fewer if these reach the grid's end."""
        grid = self.grid
        end = grid[-1]
        candidates: list[list[float]] = []
        for step in TICK_STEPS.get(self.unit) or _decimal_steps(end):
            if end <= step * MOST_TICK_STEPS:
                ticks = _multiples_until(step, end)
                if set(ticks) <= set(grid):
                    candidates.append(ticks)

        reaching_end = [ticks for ticks in candidates if ticks[-1] == end and len(ticks) > 3]
        return max(reaching_end or candidates, key=len, default=[0.0])

    @property
    def year(self) -> int | None:
        """The length of a year in the time's unit, if the ticks are whole years of a time in days or months."""
        year = YEAR.get(self.unit)
        ticks = self.ticks
        return year if year and len(ticks) > 1 and ticks[1] % year == 0 else None

    @property
    def stated_times(self) -> list[float]:
        """The times of the table: those that were chosen, or else the ticks after time 0."""
        return self.times or self.ticks[1:]

    @property
    def error(self) -> float:
        """The largest possible distance of a curve from the exact estimate, at the times of `grid`."""
        return max(self._errors(min_at_risk=0), default=0.0)

    def note_values(self) -> Iterator[Note]:
        """Yield the notes on the rows, the log-rank test and the rounding, each as its key in NOTES and its values."""
        yield from self._sample_notes()

        needed_columns = filter(None, (self.time, self.outcome, self.by))
        yield "complete", {"columns": ", ".join(map(self.label, needed_columns))}
        yield from self._merged_notes(self.merged_levels)

        if test := self.log_rank:
            yield "log_rank", {"chi2": f"{test.chi2:.2f}", "df": test.df, "p": p_text(test.p)}
        elif len(self.curves) > 1:
            yield "no_log_rank", {}

        yield "grid", {"limit": self.min_people}
        if errors := self._errors(min_at_risk=MANY_AT_RISK):
            end = self.time_text(self.grid[-1])
            yield "curve_error", {"end": end, "people": MANY_AT_RISK, "error": error_text(max(errors))}
        if ends := self._early_ends():
            yield "curve_ends", {"people": 2 * self.min_people, "ends": "; ".join(ends)}
        yield from super().note_values()

    def time_text(self, time: float) -> str:
        """Return a time with its unit."""
        return f"{time:g} {self.unit}".rstrip()

    def _errors(self, min_at_risk: int) -> list[float]:
        """Return the errors at the times of `grid` where a curve has at least this rounded number at risk."""
        end = self.grid[-1]
        points = [point for curve in self.curves for point in curve.points]
        return [point.error for point in points if point.time <= end and point.at_risk >= min_at_risk]

    def _early_ends(self) -> list[str]:
        """Return the last time and the label of each curve that ends before the plot or the table does."""
        last_time = max(self.times or self.grid)
        ends: list[str] = []
        for curve in self.curves:
            if not curve.at(last_time):
                end = self.time_text(curve.points[-1].time if curve.points else 0)
                ends.append(f"{end} ({curve.label})" if self.by else end)
        return ends


def _decimal_steps(end: float) -> list[float]:
    """Return 1, 2 and 5 times the two powers of ten that suit an axis until `end`."""
    magnitude = 10 ** math.floor(math.log10(end or 1))
    return [magnitude * factor for factor in (0.1, 0.2, 0.5, 1, 2, 5)]


def _multiples_until(step: float, end: float) -> list[float]:
    """Return 0, step, 2 * step and so on until `end`, without floating-point noise, to compare them with the grid."""
    steps = int(end / step + 1e-9)
    return [float(f"{n * step:.12g}") for n in range(steps + 1)]
