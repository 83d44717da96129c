"""Every published count and sum of a result, as a linear function of the people, and what its combinations disclose.

Each function is checked against the published number. A number that is neither such a function nor listed in
`NOT_SUMS` is a fault too, so a new field of a result can't escape the check.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatch
from itertools import product
from typing import Any

import numpy as np
import pytest

from murmur.protocol.study_results import Fit, RiskFit, Summary, SurvivalCurves
from murmur.studies.formulas.selection import conditions
from murmur.studies.statistics import BARS

from .federation import Federation
from .isolation import isolated_people, isolated_sites

# N = rows of all sites

NOT_SUMS = {
    "settings": "min_people quartile_type quartile_steps times/* depth bins options/* derived/*",
    "numbers of sites": "sites empty_sites one_outcome_sites",
    "ranks": "*/quartiles/* log_rank/* concordance auc",
    "functions of other published numbers": "differences/* tests/*",
    "functions of the sums of the terms": "estimates/* deviance proportional_hazards/* heterogeneity/*",
    "functions of a site's sums of the terms": "site_fits/*/estimates/*",
    "rounded or merged, and checked in test_disclosure": "curves/*/points/* performance/* validation/* alerts/*",
    "shares of a model's predictions": "importance/*",
}
SHARED = "*"  # the topic of the numbers that are combined with those of every other topic
# A model's terms are not compared with its counts, because the sums of the terms are only assumed to be known. Nor are
# the people compared with the rows: docs/disclosure.md says that their difference can be small.
ALONE = ("terms", "people")


@dataclass(frozen=True)
class _Sum:
    """A number that is the sum of `values` (N,) over the rows. Numbers with the same `topic` are combined."""

    topic: str
    values: np.ndarray


class Reading:
    """What a reader can compute from the result of a federation's last run."""

    def __init__(self, study: Federation, analysis: Any, result: Any) -> None:
        analysis = analysis.adapted(study.model)
        self.analysis = analysis
        self.result = result
        self.coefficients = np.asarray(study.model.get("weights", ()))
        self.row_sets = study.row_sets(analysis)
        self.columns, self.people, self.sites = study.encoded_rows(analysis)
        self.named_sites = study.sharing_totals if result.by_site else ()  # these may be isolated
        self.everyone = np.ones(len(self.people), bool)

        self.sums: list[_Sum] = []
        self.summed_rows = defaultdict[str, list[np.ndarray]](list)  # the rows of each published sum, by column
        self.within_sites: list[np.ndarray] = []  # terms of which only the differences within sites count
        self.unread = dict(_numbers(result.to_dict()))
        readers = {
            Summary: self._read_statistics,
            SurvivalCurves: self._read_curves,
            Fit: self._read_regression,
            RiskFit: self._read_risk_model,
        }
        readers[type(result)]()

    def disclosures(self) -> Iterator[str]:
        """Yield each way in which the result describes too few people or one site, and each unread number."""
        patterns = " ".join(NOT_SUMS.values()).split()
        for path in self.unread:
            if not any(fnmatch(path, pattern) for pattern in patterns):
                yield f"{path} is not written as a function of the people"

        lines_by_topic = defaultdict[str, list[np.ndarray]](list)
        for one in self.sums:
            lines_by_topic[one.topic].append(one.values)
        for topic, lines in lines_by_topic.items():
            combined = lines + lines_by_topic.get(SHARED, []) if topic not in ALONE else lines
            yield from self._isolated(topic, for_people=combined, for_sites=combined)

        if self.within_sites:
            strata = self.analysis.design.strata(self.columns, len(self.sites))
            in_site = [
                self.row_sets["complete"] & (self.sites == site) & (strata == stratum)
                for site, stratum in product(np.unique(self.sites), np.unique(strata))
            ]
            centred = [
                sum(rows * (term - term[rows].mean()) for rows in in_site if rows.any()) for term in self.within_sites
            ]
            # A stratum's own size is not published, so a small one is no disclosure.
            large = [rows for rows in in_site if len(np.unique(self.people[rows])) >= self.result.min_people]
            yield from self._isolated("terms within sites", for_people=self.within_sites + large, for_sites=centred)

    def _isolated(self, topic: str, for_people: list[np.ndarray], for_sites: list[Any]) -> Iterator[str]:
        by_person = np.array([np.bincount(self.people, values) for values in for_people])
        if people := isolated_people(by_person, self.result.min_people):
            yield f"{self.analysis.question}: the numbers of {topic} isolate {len(people)} people"
        sites = isolated_sites(np.array(for_sites, float), self.sites)
        if sites := [site for site in sites if site not in self.named_sites]:
            yield f"{self.analysis.question}: the numbers of {topic} isolate site {sites[0]}"

    def _count(self, path: str, rows: np.ndarray, *topics: str) -> None:
        """Read the number at this path as the count of these rows, unless it is suppressed."""
        if path in self.unread:
            assert self.unread.pop(path) == pytest.approx(rows.sum()), path
            self.sums += [_Sum(topic, rows.astype(float)) for topic in topics or [SHARED]]

    def _count_people(self, rows: np.ndarray) -> None:
        rows_of_person = np.bincount(self.people, rows).clip(min=1)
        self._count("people", rows / rows_of_person[self.people], "people")

    def _read_flow_chart(self, analysed: np.ndarray) -> np.ndarray:
        """Read the counts of the filter and of the analysed rows, and return the rows that meet the filter."""
        self._count("rows", analysed)
        self.summed_rows[SHARED].append(analysed)
        self._count("screened", self.everyone)
        remaining = self.everyone
        for index, condition in enumerate(conditions(self.result.where, self.analysis.parsed_dictionary)):
            values = condition.values(self.columns)
            self._count(f"exclusions/{index}/rows", remaining & (values != 1))
            self._count(f"exclusions/{index}/unknown", remaining & np.isnan(values))
            remaining = remaining & (values == 1)
        self._count("incomplete", remaining & ~analysed)
        return remaining

    def _read_statistics(self) -> None:
        total = "all/" if self.result.kind == "table" else ""
        self._read_flow_chart(self.row_sets[total + "all rows"])
        self._count_people(self.row_sets[total + "all rows"])
        self._read_columns("", total, self.result.columns)

        for index, group in enumerate(self.result.groups):
            if self.result.by_site:
                at_site = self.sites == group.code
                self.row_sets |= {
                    name.replace(total, f"{group.code}/"): rows & at_site
                    for name, rows in self.row_sets.items()
                    if name.startswith(total)
                }
                part = f"{group.code}/"
            else:
                (part,) = (part for part, code in self.analysis.group_codes.items() if code == group.code)
            self._count(f"groups/{index}/rows", self.row_sets[part + "all rows"])
            self.summed_rows[SHARED].append(self.row_sets[part + "all rows"])
            self._read_columns(f"groups/{index}/", part, group.columns)

    def _read_columns(self, prefix: str, part: str, summaries: Any) -> None:
        """Read the statistics of one part. A column's numbers are combined with each other, and with the outcome's."""
        dictionary = self.analysis.parsed_dictionary
        for name, summary in summaries.items():
            if summary.hidden:
                continue
            path = f"{prefix}columns/{name}"
            column = dictionary.columns[name]
            known = self.row_sets[f"{part}known {name}"]
            values = np.where(known, self.columns[name], 0)
            by_outcome = [other for other in summaries if name == dictionary.outcome and summaries[other].by_outcome]

            if summary.mean is not None or any(summary.counts.values()):
                self.summed_rows[name].append(known)
            self._count(f"{path}/known", known, name, *by_outcome)
            for level, code in enumerate(column.categories):
                self._count(f"{path}/counts/{code}", known & (values == level), name, *by_outcome)
                for outcome_level, outcome in enumerate(summary.by_outcome.get(code, ())):
                    rows = (self.columns[name] == level) & (self.columns[dictionary.outcome] == outcome_level)
                    self._count(f"{path}/by_outcome/{code}/{outcome}", rows & self.row_sets[f"crossed {name}"], name)
            for bar in range(len(summary.histogram)):
                low, high = column.range
                bars = np.minimum((values - low) / (high - low) * BARS, BARS - 1).astype(int)
                self._count(f"{path}/histogram/{bar}", known & (bars == bar), name)

            if summary.mean is not None:
                assert self.unread.pop(f"{path}/mean") == pytest.approx(values[known].mean())
                assert self.unread.pop(f"{path}/deviation") == pytest.approx(values[known].std(ddof=1), abs=1e-6)
            # Without its denominator, a mean is no sum. docs/disclosure.md says that its digits may give that away.
            if summary.mean is not None and summary.known is not None:
                self.sums += [_Sum(name, values), _Sum(name, values**2)]

    def _read_curves(self) -> None:
        complete = self.row_sets["complete"]
        formula = self.analysis.parsed
        events = formula.outcome.values(self.columns) == formula.outcome.column.categories.index(self.result.event)
        self._read_flow_chart(complete)
        self._count("events", complete & events)

        (grouping,) = formula.variables
        for index, curve in enumerate(self.result.curves):
            rows = complete & (grouping.values(self.columns) == grouping.column.categories.index(curve.code))
            self._count(f"curves/{index}/rows", rows)
            self._count(f"curves/{index}/events", rows & events)

    def _read_regression(self) -> None:
        """Read the counts, and assume the worst of the estimates: that they give the sums from which they come."""
        complete = self.row_sets["complete"]
        design = self.analysis.design
        outcome = np.where(complete, design.outcome.scaled_values(self.columns, len(complete)), 0)
        selected = self._read_flow_chart(complete)
        self._count("events", outcome)
        for name in design.columns:
            self.summed_rows[name].append(complete)
        self._count_people(complete)

        # Without the number of unused rows, nothing relates the missing values of two columns.
        for name in self.result.missing:
            self._count(
                f"missing/{name}", selected & np.isnan(self.columns[name]), SHARED if self.result.where else name
            )

        for variable in design.formula.variables:
            for level, code in enumerate(variable.column.categories):
                rows = complete & (variable.values(self.columns) == level)
                self._count(f"level_counts/{variable.name}/{code}/rows", rows, variable.name)
                self._count(f"level_counts/{variable.name}/{code}/events", rows * outcome, variable.name)

        terms = [*np.where(complete[:, None], design.inputs(self.columns, len(complete)), 0).T]
        weights = [
            variable.values(self.columns) for variable in (design.row_weights, *design.formula.offsets) if variable
        ]
        terms += [np.where(complete, values, 0) for values in weights]
        products = [term * outcome for term in terms]
        if design.family.is_time_to_event:
            # The estimates give the sums over events, but not those over the censored people.
            self.sums += [_Sum("terms", line) for line in products]
        else:
            self.sums += [_Sum("terms", line) for line in terms + products]
        self._read_site_fits(terms, outcome, complete)
        if design.family.is_time_to_event or self.result.site_effects:
            self.within_sites = terms[1:]  # the sites or strata replace the intercept
        elif self.result.performance and not weights:
            self._read_brier_score(np.array(terms), outcome, complete)

    def _read_site_fits(self, terms: list[np.ndarray], outcome: np.ndarray, complete: np.ndarray) -> None:
        """Assume that a site's estimates give its rows and events, and its sums of the terms that have one."""
        names = [term.name for term in self.analysis.design.terms]
        for index, site in enumerate(self.result.site_fits):
            at_site = complete & (self.sites == site.site)
            if site.lacking:
                at_site = self.row_sets["own"] & (self.sites == site.site)
            for name in {SHARED, *self.analysis.design.columns} - {*site.lacking}:
                self.summed_rows[name].append(at_site)
            if site.lacking:  # its rows are not in the pooled terms
                assert self.unread.pop(f"site_fits/{index}/rows", at_site.sum()) == at_site.sum()
                self.unread.pop(f"site_fits/{index}/events", None)
                continue

            self._count(f"site_fits/{index}/rows", at_site)
            self._count(f"site_fits/{index}/events", at_site * outcome)
            for name in ("constant", *(estimate.term for estimate in site.estimates)):
                term = terms[names.index(name)] * at_site
                self.sums += [_Sum("terms", term), _Sum("terms", term * outcome)]

    def _read_brier_score(self, terms_PN: np.ndarray, outcome: np.ndarray, complete: np.ndarray) -> None:
        """With the estimates, the Brier score gives the sum of the risks over the events."""
        risks = 1 / (1 + np.exp(-self.coefficients @ terms_PN))
        assert self.unread.pop("performance/brier") == pytest.approx(np.square(outcome - risks)[complete].mean())
        self.sums.append(_Sum("terms", risks * outcome))

    def _read_risk_model(self) -> None:
        dictionary = self.analysis.parsed_dictionary
        outcome = dictionary.columns[dictionary.outcome]
        events = self.columns[dictionary.outcome] == outcome.categories.index(self.result.event)
        training = self.row_sets["training"]
        self._count("rows", training)
        self._count("events", training & events)
        self._count("tested", self.row_sets["test"] & bool(self.result.tested))
        self._count_people(training)
        for path in [path for path in self.unread if path.startswith("curves/")]:
            del self.unread[path]  # rounded, and checked in test_disclosure


def isolated_in_report(readings: Sequence[Reading]) -> set[int]:
    """Return a few people whom any combination of all counts and sums of these results isolates, or nobody.

    Hazard ratios depend on all times, so they give no count that could be subtracted from another result.
    """
    by_person = [
        np.bincount(reading.people, one.values)
        for reading in readings
        for one in reading.sums
        if one.topic != "terms" or not reading.result.time
    ]
    return isolated_people(np.array(by_person), readings[0].result.min_people)


def isolated_in_sequence(readings: Sequence[Reading]) -> dict[str, set[int]]:
    """Return, by column, a few people whose values any combination of these results gives.

    It combines sums over whole sets of rows. docs/reference/disclosure.md says that their categories are not compared.
    """
    lines_by_column = defaultdict[str, list[np.ndarray]](list)
    for reading in readings:
        for name, masks in reading.summed_rows.items():
            lines_by_column[name] += [np.bincount(reading.people, rows) for rows in masks]
    limit = max((reading.result.min_people for reading in readings), default=0)
    isolated = {name: isolated_people(np.array(lines), limit) for name, lines in lines_by_column.items()}
    return {name: people for name, people in isolated.items() if people}


def _numbers(value: Any, path: str = "") -> Iterator[tuple[str, float]]:
    """Yield each number of a result's JSON with its path."""
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _numbers(item, f"{path}/{key}".lstrip("/"))
    elif isinstance(value, int | float) and not isinstance(value, bool):
        yield path, value
