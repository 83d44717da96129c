"""Kaplan-Meier curves from rounded counts on a fixed grid of times, and the log-rank test stratified by site."""

from __future__ import annotations

import json
import math
from collections.abc import Hashable

import numpy as np
import torch
from torch import Tensor

from murmur import Sent, Server, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import FEWEST_SITES
from murmur.protocol.study_results import SurvivalCurves
from murmur.protocol.survival import Curve, LogRank, Point
from murmur.studies import precise_sums
from murmur.studies.design import Array
from murmur.studies.disclosure.analysis import Census, limit_of
from murmur.studies.disclosure.cells import MOST, SiteData
from murmur.studies.formulas.expressions import Variable, derived_columns
from murmur.studies.formulas.formula import Formula, parse_formula
from murmur.studies.formulas.selection import Filtered
from murmur.tables.columns import Column

# N = rows, G = groups, T = times of the grid

COMPLETE = "complete"
STEPS = {"days": (1, 7, 30, 90, 365), "months": (1, 3, 12)}  # of the grid; other units have decimal ones
MULTIPLES = 24  # of each step
REACH = 1.959963984540054  # standard errors in a 95 % interval


class Survival(Filtered):
    """formula: as in "Surv(days, died) ~ arm". event: the outcome's category. times: to report, as a JSON list.

    No option changes the grid, because two grids would reveal the events between them.
    """

    kind = "survival"
    formula: str = ""
    event: str = ""
    times: str = "[]"

    @property
    def parsed(self) -> Formula:
        return parse_formula(self.formula, self.about)

    @property
    def time(self) -> Variable:
        time = self.parsed.time
        assert time, "plan.survival has checked it"
        return time

    @property
    def grid(self) -> list[float]:
        return grid_of(self.time.column)

    @property
    def most_sums(self) -> int:
        return 1

    def rows(self, data: SiteData) -> dict[str, Array]:
        known = [~np.isnan(one.values(data.columns)) for one in self.parsed.everything]
        return {COMPLETE: np.logical_and.reduce([self.selected(data), *known])}

    def cells(self, data: SiteData) -> dict[Hashable, list[Array]]:
        groups = self._groups(data)
        events = self._events(data)
        cells: dict[Hashable, list[Array]] = {"groups": groups, "events": [rows & events for rows in groups]}
        cells["censored"] = [rows & ~events for rows in groups]
        return cells | self.exclusion_cells(data, data.rows[COMPLETE])

    def begin(self, server: Server, census: Census) -> None:
        complete = census.require(COMPLETE, "complete rows", "use other columns")
        remedy = "merge groups or use others"
        if complete.rows > complete.people:
            raise OperatorError("a curve needs one row for each person: choose it with --where, or fit a regression")
        for at, (_, label) in enumerate(self._labels()):
            census.cells["groups"][at].require(f"the group {label}", remedy)
        for cell in ("events", "censored"):
            census.cells[cell].require("a group, with or without the event,", remedy, 1)
        if not census.cells["events"].rows.any():
            raise OperatorError("nobody has the event: check --event and --where")
        self.record_exclusions(server, census)
        server.state |= {cell: census.cells[cell].rows for cell in ("groups", "events")}
        server.state["sites"] = int(complete.sites)

    def declare(self, model: Tensors) -> dict[str, Sent]:
        size = len(self._labels())
        test = precise_sums.declare({"excess": (size,), "variance": (size, size)}, MOST)
        return test | {"counts": Sent((size, 3, len(self.grid)), MOST), "comparing": Sent((), 1)}

    def compute(self, model: Tensors, data: SiteData) -> Tensors:
        time = self.time
        times = time.values(data.columns)
        events = self._events(data)
        groups = self._groups(data)
        grid = self.grid
        if (times[data.rows[COMPLETE]] < 0).any():
            raise OperatorError(f"{time.name} has negative times: correct them, or declare them as missing codes")
        ended, censored = ([np.sort(times[rows & kind]) for rows in groups] for kind in (events, ~events))
        counts = [
            [own.searchsorted(grid, "right"), own.searchsorted(grid), others.searchsorted(grid)]
            for own, others in zip(ended, censored, strict=True)
        ]
        excess, variance = _log_rank_sums([np.sort(times[rows]) for rows in groups], ended)
        sums = Tensors(counts=torch.from_numpy(np.array(counts, np.float64)), comparing=variance.any().double())
        return sums | precise_sums.split(excess=excess, variance=variance)

    def advance(self, server: Server, total: Tensors) -> SurvivalCurves:
        total = precise_sums.join(total)
        limit = limit_of(server.model)
        state = server.state
        formula = self.parsed
        rounded = _rounded(total["counts"].round().long().numpy(), limit)
        curves = list[Curve]()
        for at, (code, label) in enumerate(self._labels()):
            if rows := int(state["groups"][at]):
                points = _points(self.grid, rounded[at], rows, limit)
                curves.append(Curve(code=code, label=label, rows=rows, events=int(state["events"][at]), points=points))
        return SurvivalCurves(
            kind=self.kind,
            study=self.study,
            dictionary=self.about.values,
            **state["selection"],
            sites=state["sites"],
            empty_sites=len(server.asked) - state["sites"],
            rows=int(state["groups"].sum()),
            formula=self.formula,
            derived=derived_columns(formula.everything),
            outcome=formula.outcome.name,
            event=self.event,
            event_label=formula.outcome.column.labels.get(self.event, self.event),
            events=int(state["events"].sum()),
            time=self.time.name,
            unit=self.time.column.unit,
            by=formula.variables[0].name if formula.variables else "",
            times=json.loads(self.times),
            curves=curves,
            log_rank=_log_rank(total["excess"], total["variance"]) if total["comparing"] >= FEWEST_SITES else None,
        )

    def _labels(self) -> list[tuple[str, str]]:
        """Each group's code and label."""
        columns = [one.column for one in self.parsed.variables]
        return [(code, by.labels.get(code, code)) for by in columns for code in by.categories] or [("", "All")]

    def _groups(self, data: SiteData) -> list[Array]:
        codes = next((one.values(data.columns) for one in self.parsed.variables), 0)
        return [data.rows[COMPLETE] & (codes == at) for at in range(len(self._labels()))]

    def _events(self, data: SiteData) -> Array:
        outcome = self.parsed.outcome
        return outcome.values(data.columns) == outcome.column.categories.index(self.event)


def grid_of(time: Column) -> list[float]:
    """The times at which sites count, from 0. It is coarser towards the end, where people are few."""
    assert time.range, "plan.survival has checked it"
    high = time.range[1]
    steps = STEPS.get(time.unit) or [10 ** math.floor(math.log10(high)) / part for part in (100, 20, 10, 2)]
    times = {step * n for step in steps for n in range(MULTIPLES + 1)} | {steps[-1] * n for n in range(120)}
    times = {float(f"{one:.12g}") for one in times}
    return sorted(one for one in times if one <= high and (time.type != "whole" or one.is_integer()))


def _rounded(counts: Array, limit: int) -> Array:
    """To the nearest multiple of the limit, so that no difference of two counts is a small group's size."""
    return (counts + limit // 2) // limit * limit


def _points(grid: list[float], counts: Array, rows: int, limit: int) -> list[Point]:
    """A group's curve, while enough people are at risk. Nothing in it depends on unrounded counts.

    counts: (3, T), rounded: the events until each time, those before it, and the people censored before it.
    People who are censored between two times count as half at risk. The interval spans those of the two extremes that
    the counts allow, so it includes their rounding.
    """
    ended, ended_before, censored = counts
    fewest = (counts - limit // 2).clip(0)
    most = counts + (limit - 1) // 2
    survival = 1.0
    points = list[Point]()
    for at, time in enumerate(grid):
        if (at_risk := int(rows - ended_before[at] - censored[at])) < 2 * limit and at:
            break
        before = max(at - 1, 0)
        events = int(ended[at] - ended[before] * bool(at))
        exposed = float(rows - ended[at] + events - (censored[before] + censored[at]) / 2)
        if events >= exposed:
            break
        survival *= 1 - events / exposed
        # The estimate from exact times is lowest if events are many and follow the censorings, and the reverse.
        latest = fewest[0].searchsorted(np.arange(most[0, at]) + 1).clip(max=at)
        earliest = most[0].searchsorted(np.arange(fewest[0, at]) + 1)
        lowest, low, _ = _kaplan_meier(rows, most[2, latest])
        highest, _, high = _kaplan_meier(rows, fewest[2, (earliest - 1).clip(0)])
        points.append(
            Point(time=time, at_risk=at_risk, survival=survival, low=low, high=high, bounds=(lowest, highest))
        )
    return points


def _kaplan_meier(rows: int, censored: Array) -> tuple[float, float, float]:
    """The estimate after some events, and its log-log interval with Greenwood's variance.

    censored: the number of people who were censored before each event.
    """
    at_risk = (rows - np.arange(len(censored)) - censored).clip(1)
    if (survival := float(np.prod(1 - 1 / at_risk))) in (0, 1):
        return survival, survival, 1.0
    spread = math.exp(REACH * math.sqrt((1 / at_risk / (at_risk - 1)).sum()) / -math.log(survival))
    return survival, survival**spread, survival ** (1 / spread)


def _log_rank_sums(times: list[Array], ended: list[Array]) -> tuple[Tensor, Tensor]:
    """A site's observed minus expected events (G,), and their covariance (G, G). The arguments: sorted, by group."""
    moments, events = np.unique(np.concatenate(ended), return_counts=True)
    at_risk = np.stack([len(own) - own.searchsorted(moments) for own in times])
    everyone = at_risk.sum(0)
    shares = at_risk / everyone
    weighted = shares * events * (everyone - events) / (everyone - 1).clip(1)
    excess = np.array([*map(len, ended)]) - shares @ events
    covariance = -(weighted @ shares.T) * (1 - np.eye(len(times)))
    return torch.from_numpy(excess), torch.from_numpy(covariance - np.diag(covariance.sum(1)))


def _log_rank(excess: Tensor, variance: Tensor) -> LogRank:
    from scipy import special  # scipy.stats takes a second to import

    df = int(torch.linalg.matrix_rank(variance, rtol=1e-9, hermitian=True))
    chi2 = float(excess @ torch.linalg.pinv(variance, rtol=1e-9, hermitian=True) @ excess)
    return LogRank(chi2=chi2, df=df, p=float(special.chdtrc(df, chi2)))
