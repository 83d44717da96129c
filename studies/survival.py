"""Kaplan-Meier curves from rounded counts on a fixed grid of times, and the log-rank test stratified by site.

After disclosure control, the analysis takes a single sum.
"""

import json
import math
from collections.abc import Hashable, Iterator
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from murmur import Sent, Server, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import MIN_SITES
from murmur.protocol.study_results import SurvivalCurves
from murmur.protocol.survival import Curve, LogRank, Point
from murmur.studies import precise_sums
from murmur.studies.design import Array
from murmur.studies.disclosure.analysis import Census, limit_of
from murmur.studies.disclosure.causes import Cause, refuse
from murmur.studies.disclosure.cells import MOST, SiteData
from murmur.studies.disclosure.levels import Levels
from murmur.studies.disclosure.rare_levels import Merging
from murmur.studies.formulas.expressions import Variable, derived_columns
from murmur.studies.formulas.formula import Formula, parse_formula
from murmur.studies.formulas.merged import with_merged
from murmur.studies.unordered_levels import no_partner
from murmur.tables.columns import Column, has_given_order

# N = rows, G = groups, T = times of the grid, E = distinct times of events

COMPLETE = "complete"  # the row set: selected rows that have all values
STEPS = {"days": (1, 7, 30, 90, 365), "months": (1, 3, 12)}  # of the grid; other units have decimal ones
MULTIPLES = 24  # of each step
LONGEST_MULTIPLES = 119  # of the longest step
REACH = 1.959963984540054  # standard errors on each side of a 95 % interval


class _GridCounts(NamedTuple):
    """A group's cumulative counts at each time of the grid: its three (T,) lines in the sum "counts"."""

    events_until: Array  # including those at the time itself
    events_before: Array
    censored_before: Array


class Survival(Merging):
    """A survival curve for each group. No option changes the grid: two grids would reveal the events between them.

    Attributes:
        formula: The time, the outcome and the groups, as in "Surv(days, died) ~ arm".
        event: The outcome's category that counts as the event.
        times: The times to report, as a JSON list.
    """

    kind = "survival"
    formula: str = ""
    event: str = ""
    times: str = "[]"

    @property
    def asked_formula(self) -> Formula:
        return parse_formula(self.formula, self.parsed_dictionary)

    @property
    def parsed(self) -> Formula:
        return with_merged(self.asked_formula, self.merged)

    @property
    def variables(self) -> tuple[Variable, ...]:
        return self.parsed.all_variables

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
        has_value = [~np.isnan(variable.values(data.columns)) for variable in self.parsed.all_variables]
        return {COMPLETE: np.logical_and.reduce([self.selected_rows(data), *has_value])}

    def cells(self, data: SiteData) -> dict[Hashable, list[Array]]:
        groups = self._group_masks(data)
        events = self._event_mask(data)
        cells: dict[Hashable, list[Array]] = {
            "groups": groups,
            "events": [rows & events for rows in groups],
            "censored": [rows & ~events for rows in groups],
        }
        return cells | self.exclusion_cells(data, data.rows[COMPLETE], self.parsed.outcome)

    def decide(self, census: Census) -> list[str]:
        """Merge the groups that are small, and then those with few events or few without, as long as two remain."""
        variables = self.parsed.variables
        if not variables or not self.merge_rare:
            return []

        groups = census.cells["groups"]
        levels = Levels.of(groups)
        if not levels.is_rare.any():
            by_outcome = torch.stack([census.cells[key].total for key in ("events", "censored")], 1)
            levels = Levels.of(replace(groups, total=by_outcome))
        remaining_groups = int((levels.has_people & ~levels.is_rare).sum())
        merges = [*self.merge(variables[0], levels)] if remaining_groups >= 2 else []
        asked = self.asked_formula.variables[0]
        if merges and not has_given_order(asked.column):
            raise OperatorError(f"{no_partner(asked.name)}: write ~ 1 for one curve")
        return merges

    def begin(self, server: Server, census: Census) -> None:
        """Refuse repeated people and small groups. Otherwise keep each group's numbers of rows and events."""
        complete = census.require(COMPLETE, "complete rows", "use other columns")
        if complete.rows > complete.people:
            raise OperatorError("a curve needs one row for each person: choose it with --where, or fit a regression")

        refuse(self._causes(census))
        if not census.cells["events"].rows.any():
            raise OperatorError("nobody has the event: check --event and --where")

        self.record_exclusions(server, census)
        server.state["groups"] = census.cells["groups"].rows
        server.state["events"] = census.cells["events"].rows
        server.state["sites"] = int(complete.sites)

    def _causes(self, census: Census) -> Iterator[Cause]:
        remedy = "write ~ 1 for one curve" if self.parsed.variables else "use a more common event"
        for index, (code, label) in enumerate(self._codes_and_labels()):
            yield from census.cells["groups"][index].cause_if_small(code, f"the group {label}", remedy)
        for key in ("events", "censored"):
            yield from census.cells[key].cause_if_small("events", "a group, with or without the event,", remedy)

    def declare(self, model: Tensors) -> dict[str, Sent]:
        group_count = len(self._codes_and_labels())
        log_rank = precise_sums.declare({"excess": (group_count,), "variance": (group_count, group_count)}, MOST)
        return log_rank | {
            "counts": Sent((group_count, len(_GridCounts._fields), len(self.grid)), MOST),
            "comparing": Sent((), 1),  # 1 if the site has something to add to the log-rank test
        }

    def compute(self, model: Tensors, data: SiteData) -> Tensors:
        """Return a site's cumulative counts on the grid for each group, and its sums for the log-rank test."""
        times = self.time.values(data.columns)
        events = self._event_mask(data)
        groups = self._group_masks(data)
        grid = self.grid
        if (times[data.rows[COMPLETE]] < 0).any():
            raise OperatorError(f"{self.time.name} has negative times: correct them, or declare them as missing codes")

        all_times = [np.sort(times[rows]) for rows in groups]
        event_times = [np.sort(times[rows & events]) for rows in groups]
        censoring_times = [np.sort(times[rows & ~events]) for rows in groups]
        counts = [
            _GridCounts(
                events_until=group_events.searchsorted(grid, "right"),
                events_before=group_events.searchsorted(grid),
                censored_before=group_censorings.searchsorted(grid),
            )
            for group_events, group_censorings in zip(event_times, censoring_times, strict=True)
        ]

        excess, variance = _log_rank_sums(all_times, event_times)
        sums = Tensors(counts=torch.from_numpy(np.array(counts, np.float64)), comparing=variance.any().double())
        # The counts are whole numbers, so they need no fractions.
        return sums | precise_sums.whole_and_fraction(excess=excess, variance=variance)

    def advance(self, server: Server, total: Tensors) -> SurvivalCurves:
        """Return the curves, and the log-rank test if enough sites have contributed to it."""
        total = precise_sums.join(total)  # adds up the whole parts and fractions that sites sent separately
        state = server.state
        formula = self.parsed
        curves = self._curves(server, total["counts"])
        log_rank = _log_rank_test(total["excess"], total["variance"]) if total["comparing"] >= MIN_SITES else None
        return SurvivalCurves(
            kind=self.kind,
            study=self.study,
            dictionary=self.parsed_dictionary.values,
            **state["selection"],  # the filter and its counts, from `record_exclusions`
            sites=state["sites"],
            empty_sites=len(server.asked) - state["sites"],
            rows=int(state["groups"].sum()),
            formula=self.formula,
            derived=derived_columns(self.asked_formula.all_variables),
            **self.merged_fields,
            outcome=formula.outcome.name,
            event=self.event,
            event_label=formula.outcome.column.labels.get(self.event, self.event),
            events=int(state["events"].sum()),
            time=self.time.name,
            unit=self.time.column.unit,
            by=formula.variables[0].name if formula.variables else "",
            times=json.loads(self.times),
            curves=curves,
            log_rank=log_rank,
        )

    def _curves(self, server: Server, counts_G3T: Tensor) -> list[Curve]:
        """Return the curve of each group that has rows, from counts that are rounded to the minimum cell size."""
        limit = limit_of(server.model)
        rounded_G3T = _round_to_limit(counts_G3T.round().long().numpy(), limit)
        curves: list[Curve] = []
        for index, (code, label) in enumerate(self._codes_and_labels()):
            if rows := int(server.state["groups"][index]):
                events = int(server.state["events"][index])
                points = _curve_points(self.grid, rounded_G3T[index], rows, events, limit)
                curves.append(Curve(code=code, label=label, rows=rows, events=events, points=points))
        return curves

    def _codes_and_labels(self) -> list[tuple[str, str]]:
        """Return each group's code and label. Without a grouping variable, everyone is one group."""
        groups: list[tuple[str, str]] = []
        for variable in self.parsed.variables:
            groups += [(code, variable.column.labels.get(code, code)) for code in variable.column.categories]
        return groups or [("", "All")]

    def _group_masks(self, data: SiteData) -> list[Array]:
        variables = self.parsed.variables
        group_of_row = variables[0].values(data.columns) if variables else 0
        return [data.rows[COMPLETE] & (group_of_row == index) for index in range(len(self._codes_and_labels()))]

    def _event_mask(self, data: SiteData) -> Array:
        outcome = self.parsed.outcome
        return outcome.values(data.columns) == outcome.column.categories.index(self.event)


def grid_of(time: Column) -> list[float]:
    """Return the times at which sites count, from 0. The grid is coarser towards the end, where people are few."""
    assert time.range, "plan.survival has checked it"
    longest_time = time.range[1]
    steps = STEPS.get(time.unit)
    if not steps:
        magnitude = 10 ** math.floor(math.log10(longest_time))
        steps = [magnitude / divisor for divisor in (100, 20, 10, 2)]

    multiples = {step * n for step in steps for n in range(MULTIPLES + 1)}
    multiples |= {steps[-1] * n for n in range(LONGEST_MULTIPLES + 1)}
    grid = {float(f"{multiple:.12g}") for multiple in multiples}  # merges times that differ by a rounding error
    if time.type == "whole":
        grid = {point for point in grid if point.is_integer()}
    return sorted(point for point in grid if point <= longest_time)


def _round_to_limit(counts: Array, limit: int) -> Array:
    """Round to the nearest multiple of the limit, so that no difference of two counts is a small group's size."""
    return (counts + limit // 2) // limit * limit


def _curve_points(grid: list[float], rounded_3T: Array, rows: int, events: int, limit: int) -> list[Point]:
    """Return a group's curve, which ends before fewer than twice `limit` people are at risk.

    It uses no unrounded count except the two totals that the result publishes. A point's `bounds` are the lowest and
    highest curve of all tables with these counts, so narrower bounds would reveal more than the rounded counts do. Its
    confidence interval spans the intervals of these two curves.

    Args:
        grid: The times.
        rounded_3T: The lines of `_GridCounts`, rounded to multiples of `limit`.
        rows: The number of people in the group.
        events: The number of them with the event.
        limit: The minimum cell size.
    """
    rounded = _GridCounts(*rounded_3T)
    likely = _possible_counts(rounded_3T, rows, events)
    lower_bounds = _possible_counts(rounded_3T - limit // 2, rows, events)
    upper_bounds = _possible_counts(rounded_3T + (limit - 1) // 2, rows, events)

    points: list[Point] = []
    for index, time in enumerate(grid):
        at_risk = int(rows - rounded.events_before[index] - rounded.censored_before[index])
        events_at_time = rounded.events_until[index] - rounded.events_before[index]
        if (index > 0 and at_risk < 2 * limit) or events_at_time >= at_risk:
            break

        survival, _, _ = _kaplan_meier(rows, _censored_in_middle_case(likely, index))
        lowest, low, _ = _kaplan_meier(rows, _censored_in_worst_case(lower_bounds, upper_bounds, index))
        highest, _, high = _kaplan_meier(rows, _censored_in_best_case(lower_bounds, upper_bounds, index))
        points.append(
            Point(time=time, at_risk=at_risk, survival=survival, low=low, high=high, bounds=(lowest, highest))
        )
    return points


def _possible_counts(counts_3T: Array, rows: int, events: int) -> _GridCounts:
    """Return the nearest counts that a group with these totals can have."""
    counts = _GridCounts(*counts_3T)
    possible = _GridCounts(
        events_until=counts.events_until.clip(0, events),
        events_before=counts.events_before.clip(0, events),
        censored_before=counts.censored_before.clip(0, rows - events),
    )
    # Nothing happens before time 0.
    possible.events_before[0] = 0
    possible.censored_before[0] = 0
    return possible


def _censored_in_worst_case(lower_bounds: _GridCounts, upper_bounds: _GridCounts, index: int) -> Array:
    """Return the number of people censored before each event up to a time, for the lowest curve that the counts allow.

    The estimate from exact times is lowest if the events are many, and each follows as many censorings as possible.
    """
    event_numbers = np.arange(upper_bounds.events_until[index]) + 1
    latest_times = lower_bounds.events_until.searchsorted(event_numbers).clip(max=index)
    return upper_bounds.censored_before[latest_times]


def _censored_in_best_case(lower_bounds: _GridCounts, upper_bounds: _GridCounts, index: int) -> Array:
    """Return the same for the highest curve: the events are few, and each follows as few censorings as possible."""
    event_numbers = np.arange(lower_bounds.events_until[index]) + 1
    earliest_times = upper_bounds.events_until.searchsorted(event_numbers)
    may_be_earlier = event_numbers <= upper_bounds.events_before[earliest_times]
    return lower_bounds.censored_before[earliest_times - may_be_earlier]


def _censored_in_middle_case(counts: _GridCounts, index: int) -> Array:
    """Return the same for the published curve.

    An event between two times of the grid follows half of the censorings between them. An event exactly at the later
    time follows all of them.
    """
    event_numbers = np.arange(counts.events_until[index]) + 1
    times = counts.events_until.searchsorted(event_numbers)
    is_earlier = event_numbers <= counts.events_before[times]
    return (counts.censored_before[times - is_earlier] + counts.censored_before[times]) / 2


def _kaplan_meier(rows: int, censored: Array) -> tuple[float, float, float]:
    """Return the survival after some events, and the two ends of its log-log interval with Greenwood's variance.

    Source: Kaplan and Meier 1958, "Nonparametric Estimation from Incomplete Observations".

    Args:
        rows: The number of people at the start.
        censored: For each event in order, the number of people who were censored before it.
    """
    at_risk = (rows - np.arange(len(censored)) - censored).clip(1)
    survival = float(np.prod(1 - 1 / at_risk))
    if survival in (0, 1):
        return survival, survival, 1.0

    variance_of_log = (1 / at_risk / (at_risk - 1)).sum()
    exponent = math.exp(REACH * math.sqrt(variance_of_log) / -math.log(survival))
    return survival, survival**exponent, survival ** (1 / exponent)


def _log_rank_sums(all_times: list[Array], event_times: list[Array]) -> tuple[Tensor, Tensor]:
    """Return a site's (G,) observed minus expected events, and their (G, G) hypergeometric covariance.

    Source: Mantel 1966, "Evaluation of survival data and two new rank order statistics arising in its consideration".

    Args:
        all_times: The sorted times of each group's people.
        event_times: The sorted times of each group's events.
    """
    times_E, events_E = np.unique(np.concatenate(event_times), return_counts=True)
    at_risk_GE = np.stack([len(times) - times.searchsorted(times_E) for times in all_times])
    at_risk_E = at_risk_GE.sum(0)
    shares_GE = at_risk_GE / at_risk_E

    observed_G = np.array([len(times) for times in event_times])
    excess_G = observed_G - shares_GE @ events_E

    # The excesses add up to 0, so a group's variance is minus the sum of its covariances with the others.
    weighted_GE = shares_GE * events_E * (at_risk_E - events_E) / (at_risk_E - 1).clip(1)
    off_diagonal_GG = -(weighted_GE @ shares_GE.T) * (1 - np.eye(len(all_times)))
    covariance_GG = off_diagonal_GG - np.diag(off_diagonal_GG.sum(1))
    return torch.from_numpy(excess_G), torch.from_numpy(covariance_GG)


def _log_rank_test(excess_G: Tensor, covariance_GG: Tensor) -> LogRank:
    from scipy import special  # scipy.stats takes a second to import

    df = int(torch.linalg.matrix_rank(covariance_GG, rtol=1e-9, hermitian=True))
    chi2 = float(excess_G @ torch.linalg.pinv(covariance_GG, rtol=1e-9, hermitian=True) @ excess_G)
    return LogRank(chi2=chi2, df=df, p=float(special.chdtrc(df, chi2)))
