"""The results of a study's analyses as typed objects, and the texts that terminal, plots and pages share."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from .errors import OperatorError
from .fit_checks import Heterogeneity, JointTest, Performance
from .studies import MIN_PEOPLE, SiteStatus
from .survival import Curve, LogRank

RESULT, DICTIONARY = "result", "dictionary"  # tensors of a run's last version: JSON as bytes
FEW_ROWS = 10  # per term of a regression

# What a result says about itself. Pages translate these.
NOTES = {
    "event": "Event: {event}, {events} events.",
    "time": "Time: {time}.",
    "references": "Reference categories: {categories}.",
    "rows": "{rows} rows from {sites} sites.",
    "site_names": "Participating sites: {sites}.",
    "people": "The rows belong to {people} people, but the standard errors treat them as independent.",
    "repeated": "The rows belong to {people} people.",
    "where": "Only rows with {where} were used. Rows that failed each condition: {counts}.",
    "site_effects": "Each site has its own baseline, so the estimates compare rows within sites.",
    "one_outcome": "Sites that add nothing, because their outcome never varies: {sites}.",
    "site_warning": "Differences between sites change the conclusion about {terms}. Fit the model with site effects.",
    "no_site_check": "The model ignores differences between sites, and could not be compared with one that has them.",
    "no_heterogeneity": "There is no estimate of heterogeneity, because fewer than four sites can fit the model alone.",
    "weights": "Rows were weighted by {weights}.",
    "robust_errors": "Standard errors are robust (sandwich estimator).",
    "clustered_errors": "Standard errors are robust, and clustered by person.",
    "sites_errors": "Standard errors are robust, and clustered by site.",
    "scaled_errors": "Standard errors allow for overdispersion (Pearson's estimate).",
    "hazards": "Hazard ratios may change with time (p < 0.05 in the test of proportional hazards): {terms}.",
    "performance": "On its own rows, the model has an area under the ROC curve of {auc} ({low} to {high}).",
    "performance_within": "Within sites, the model has an area under the ROC curve of {auc} ({low} to {high}).",
    "validation": "With each site left out in turn (approximated by one Newton step), the mean area within sites is "
    "{auc} ({low} to {high}).",
    "auc_interval": "Its 95 % interval is {low} to {high}, and the ratio of observed to expected events is {ratio}.",
    "empty_sites": "Sites without a complete row: {empty} of {asked}.",
    "missing": "Rows with missing values were left out (missing: {columns}).",
    "unused": "Categories without usable rows have no estimate: {categories}.",
    "few_rows": "With fewer than {few} rows for each term, the standard errors may be too small.",
    "auc": "On {tested} held-out rows, the area under the ROC curve is {auc}.",
    "left_out": "Left out, because fewer than three sites have ten values: {columns}.",
    "quartiles": "Quartiles follow Hyndman and Fan's type {type}, to within 1/4096 of a column's range.",
    "grid": "The curves and numbers at risk come from counts on a grid of times, rounded to multiples of {limit}. At "
    "these times, the curves are within {error} percentage points of the exact Kaplan-Meier estimate.",
    "log_rank": "Log-rank test, stratified by site: chi-square {chi2}, df = {df}, {p}.",
    "complete": "Only rows with a value for {columns} were used.",
    "no_log_rank": "There is no log-rank test, because fewer than three sites can compare the groups.",
    "untested": "The model was not tested, because too few held-out people have one of the outcomes.",
    "merged": "In training, small groups of categories or missing values joined a larger group: {columns}.",
    "hidden": "Counts of fewer than {limit} people or of too few sites are hidden, and so is what would reveal them.",
    "padded": "Sites left out a few more people, so that no two results differ by fewer than {limit}.",
    "near": "This result differs from another, or from the whole table, by fewer than {limit} people. Subtraction may "
    "reveal their values. Each site has logged this.",
    "waiting": "A table has changed. This result is of the frozen rows: changes enter with a new release, once they "
    "concern {limit} people.",
    "unfit": "Left out, because they don't fit at every site: {columns}.",
    "to_check": "Sites still have to check or confirm these columns: {columns}.",
}
WARNINGS = ("site_warning", "hazards", "near", "waiting", "unfit", "to_check")  # notes that need someone's action
HIDDEN_COLUMNS = {  # why a column has no statistics
    "few": "fewer than three sites have ten or more values",
    "lacking": "a site lacks it, so subtraction would reveal that site's totals",
    "groups": "too few people or sites have it in one of the groups",
}
Note = tuple[str, dict[str, Any]]  # a key of NOTES, and its values


class _Values(BaseModel):
    model_config = ConfigDict(frozen=True)


class Exclusion(_Values):
    """A step of a flow chart.

    Attributes:
        condition: What the rows had to meet.
        rows: The number of rows that met the earlier conditions, but not this one; None if it is hidden.
    """

    condition: str
    rows: int | None


class Result(_Values):
    """What all results have.

    Attributes:
        kind: `statistics`, `table` (with groups or a filter), `survival`, `regression`, `curves`, `trees` or `network`.
        study: SHA-256 of the study's dictionary.
        sites: The number of sites that contributed.
        site_names: The sites that took part, including any without usable rows. A saved file doesn't have them.
        rows: The number of rows that were used.
        where: The condition for rows; empty for all.
        screened: The number of rows before the condition; None without one, or if it is hidden.
        exclusions: The rows that each part of the condition excluded.
        incomplete: The number of rows that met the condition, but were not used; None if it is hidden.
        derived: The categories of each variable that was computed from columns, as in `dictionary`.
        min_people: The fewest people behind any of its numbers: the largest limit of its sites.
        padded: Whether sites left out a few more people, to keep the result apart from others.
        near: Whether it differs from another result by fewer people than `min_people`.
        waiting: Whether sites have changed rows that wait for a new release.
        to_check: The result's columns that are yellow at a site, with these sites.
        unfit: The columns that were left out because they are red at a site, with these sites.
        dictionary: The part of the dictionary that the run used, as JSON has study.toml.
    """

    kind: str
    study: str = ""
    sites: int
    site_names: list[str] = []
    rows: int
    where: str = ""
    screened: int | None = None
    exclusions: list[Exclusion] = []
    incomplete: int | None = None
    derived: dict[str, dict[str, Any]] = {}
    min_people: int = MIN_PEOPLE
    padded: bool = False
    near: bool = False
    waiting: bool = False
    to_check: dict[str, list[str]] = {}
    unfit: dict[str, list[str]] = {}
    dictionary: dict[str, Any] = Field(exclude=True, repr=False)

    def to_dict(self) -> dict[str, Any]:
        """Return the result as `--json` prints it."""
        return self.model_dump(mode="json", exclude_unset=True)

    @property
    def notes(self) -> list[str]:
        """Sentences that say what was computed from which rows, and what to check."""
        return [NOTES[key].format(**values) for key, values in self.note_values()]

    def note_values(self) -> Iterator[Note]:
        if self.site_names:
            yield "site_names", {"sites": ", ".join(self.site_names)}
        if self.where:
            counts = (f"{one.condition}: {'hidden' if one.rows is None else one.rows}" for one in self.exclusions)
            yield "where", {"where": self.where, "counts": "; ".join(counts)}
        yield from ((key, {"limit": self.min_people}) for key in ("padded", "near", "waiting") if getattr(self, key))
        for key, columns in (("unfit", self.unfit), ("to_check", self.to_check)):
            if columns:
                yield key, {"columns": ", ".join(f"{name} ({', '.join(sites)})" for name, sites in columns.items())}

    def with_checks(self, sites: Sequence[SiteStatus], names: Sequence[str] = ()) -> Self:
        """The result with the yellow and red columns of its sites. names: of all that took part, even if they left."""
        checks: dict[str, dict[str, list[str]]] = {}
        used = self.dictionary["columns"]
        for site in sites:
            unfit = [name for name in site.red if name not in used and self.kind not in ("regression", "survival")]
            for key, columns in (("to_check", [name for name in site.yellow if name in used]), ("unfit", unfit)):
                for name in columns:
                    checks.setdefault(key, {}).setdefault(name, []).append(site.site)
        return self.model_copy(update={**checks, "site_names": [*names]})

    def label(self, column: str, category: str = "") -> str:
        """The label of a column or of one of its categories; without one, its name or code. No two are equal."""
        about = self._about(column)
        if not category:
            return about.get("label") or column
        labels = [about.get("labels", {}).get(code) or code for code in about.get("categories", ())]
        label = about.get("labels", {}).get(category) or category
        return f"{label} ({category})" if labels.count(label) > 1 else label

    def heading(self, column: str) -> str:
        """A column's label with its unit."""
        return ", ".join(filter(None, (self.label(column), self._about(column).get("unit"))))

    def _about(self, column: str) -> dict[str, Any]:
        return self.dictionary["columns"].get(column) or self.derived.get(column, {})

    def _equals(self, column: str, category: str) -> str:
        return f"{self.label(column)} = {self.label(column, category)}"


class ColumnSummary(_Values):
    """The statistics of one column. A count of None is hidden, because it is small or would reveal a small one.

    Attributes:
        hidden: Why the column has no statistics; otherwise empty.
        known: The number of rows with a value; None if the number of missing values is hidden.
        counts: The rows in each category.
        by_outcome: The rows in each category, by the outcome's categories.
        mean: The mean of a number; None if it would reveal a hidden count.
        deviation: Its sample standard deviation.
        quartiles: Its first quartile, median and third quartile.
        histogram: The rows in eight equal parts of its range.
    """

    hidden: str = ""
    known: int | None = 0
    counts: dict[str, int | None] = {}
    by_outcome: dict[str, dict[str, int | None]] = {}
    mean: float | None = None
    deviation: float | None = None
    quartiles: list[float] = []
    histogram: list[int | None] = []

    def count_text(self, count: int | None, hidden: str = "hidden") -> str:
        """A count as a share of the known rows, or as it is if their number is hidden."""
        return hidden if count is None else f"{count / self.known:.0%}" if self.known else str(count)

    def missing_text(self, rows: int, hidden: str = "hidden") -> str:
        """The share of these rows without a value."""
        return hidden if self.known is None else f"{1 - self.known / max(1, rows):.0%}"

    @property
    def moment_texts(self) -> list[str]:
        """The mean and the standard deviation, with three digits of the latter."""
        deviation = self.deviation or 0.0
        return [_rounded(number, 2 - _exponent(deviation)) for number in (self.mean or 0.0, deviation)]


class Group(_Values):
    """The statistics of one group's rows, by column. They have no histograms."""

    code: str
    label: str
    rows: int
    columns: dict[str, ColumnSummary]


class Summary(Result):
    """The statistics of a study's columns.

    Attributes:
        columns: The statistics by column.
        quartile_type: The rule for quartiles in Hyndman and Fan (1996). 7 is the default of R and NumPy.
        by: The column or expression that divides the rows into `groups`; otherwise empty.
        differences: Each column's standardized difference between the groups; None if it needs a hidden number.
    """

    columns: dict[str, ColumnSummary]
    quartile_type: int
    by: str = ""
    groups: list[Group] = []
    differences: dict[str, float | None] = {}

    def labelled_by_outcome(self, column: str) -> dict[str, dict[str, int | None]]:
        """A column's `by_outcome` with labels instead of codes."""
        return {
            self.label(column, code): {self.label(self.dictionary["outcome"], outcome): n for outcome, n in row.items()}
            for code, row in self.columns[column].by_outcome.items()
        }

    def note_values(self) -> Iterator[Note]:
        yield "rows", {"rows": self.rows, "sites": self.sites}
        if self.by:
            yield "complete", {"columns": self.label(self.by)}
        if any(column.quartiles for column in self.columns.values()):
            yield "quartiles", {"type": self.quartile_type}
        yield "hidden", {"limit": self.min_people}
        yield from super().note_values()


class Model(Result):
    """What regressions and risk models have.

    Attributes:
        outcome: The column that is modelled.
        event: The outcome's category whose odds, hazard or risk is modelled; None if the outcome is a number.
        event_label: The label of that category.
        events: The number of rows with the event.
        people: The number of people in the rows. A row without a `person` counts as one.
        empty_sites: The number of sites without a usable row; `sites` doesn't include them.
    """

    outcome: str
    event: str | None = None
    event_label: str | None = None
    events: int | None = None
    people: int | None = None
    empty_sites: int = 0

    @property
    def target(self) -> str:
        """What is modelled, for example "died = Yes"."""
        return self._equals(self.outcome, self.event) if self.event else self.heading(self.outcome)

    def _basis(self) -> Iterator[Note]:
        yield "rows", {"rows": self.rows, "sites": self.sites}
        if self.event:
            yield "event", {"event": self.target, "events": self.events}
        if self.empty_sites:
            yield "empty_sites", {"empty": self.empty_sites, "asked": self.sites + self.empty_sites}


class Estimate(_Values):
    """One term of a regression, with 95 % confidence intervals.

    Attributes:
        term: The column, and for a category its code.
        unit: The unit of a number. The coefficient is for one of it.
        coefficient: The estimate, with its standard `error`, `p`-value and the interval from `low` to `high`.
        ratio: The odds, rate or hazard ratio, with the interval from `ratio_low` to `ratio_high`. None in a linear
            regression and for the constant.
        column: The column; empty for the constant.
        label: The name for readers, for example "Sex: Male" or "Age, per year".
    """

    term: str
    unit: str
    coefficient: float
    error: float
    p: float
    low: float
    high: float
    ratio: float | None = None
    ratio_low: float | None = None
    ratio_high: float | None = None
    column: str
    label: str

    @property
    def effect(self) -> tuple[float, float, float]:
        """The ratio if there is one, else the coefficient, and the ends of its interval."""
        if self.ratio is None or self.ratio_low is None or self.ratio_high is None:
            return self.coefficient, self.low, self.high
        return self.ratio, self.ratio_low, self.ratio_high

    @property
    def effect_texts(self) -> list[str]:
        """The effect with two digits of the interval's width, and more if an end would round to "no effect"."""
        numbers, neutral = self.effect, float(self.ratio is not None)
        decimals = 1 - _exponent(numbers[2] - numbers[1])
        while any(end != neutral == float(_rounded(end, decimals)) for end in numbers[1:]):
            decimals += 1
        return [_rounded(number, decimals) for number in numbers]

    @property
    def text(self) -> str:
        """The effect as papers print it: "1.24 (1.10 to 1.38), p = 0.004"."""
        value, low, high = self.effect_texts
        return f"{value} ({low} to {high}), {p_text(self.p)}"


class Fit(Model):
    """A fitted regression in the study's units. `rows` counts the complete rows.

    Attributes:
        formula: The formula.
        family: `linear`, `logistic`, `poisson`, `cox` or `risk-ratio`.
        effect: What the estimates' `effect` is, for example "odds ratio".
        estimates: The terms, beginning with the constant if there is one.
        time: The column with the time until the event, in a Cox regression.
        references: The reference category of each column that has categories.
        unused: The categories without usable rows, by column. They have no estimate.
        missing: The number of rows in which each column is missing; None if they are few, or all at one site.
        deviance: The deviance; in a linear regression, the sum of squared residuals.
        method: Sentences about the model and its errors, for the methods of a paper.
        errors: The kind of standard errors: `model`, `robust`, `clustered`, `sites` or `scaled`.
        weights: The column or expression that weights the rows.
        site_effects: Whether each site had its own intercept.
        one_outcome_sites: With site effects, the number of sites whose outcome never varies, so that they add nothing.
        site_warning: The terms whose conclusion would change with site effects; None if that was not checked.
        tests: Wald tests of the terms that have several coefficients, and of the curvature of splines.
        proportional_hazards: In a Cox regression without weights, a test for each estimate, and last one for all.
        heterogeneity: With site effects, how each estimate differs between sites, if four or more can fit the model.
        performance: How well a logistic regression or a model of risk ratios predicts its own rows.
        validation: How well it predicts each site's rows if that site is left out of the fit, over all sites.
    """

    kind: str = "regression"
    formula: str
    family: str
    effect: str
    estimates: list[Estimate]
    time: str | None = None
    references: dict[str, str] = {}
    unused: dict[str, list[str]] = {}
    missing: dict[str, int | None]
    deviance: float
    method: str = ""
    errors: str = "model"
    weights: str = ""
    site_effects: bool = False
    one_outcome_sites: int = 0
    site_warning: list[str] | None = None
    tests: list[JointTest] = []
    proportional_hazards: list[JointTest] = []
    heterogeneity: list[Heterogeneity] = []
    performance: Performance | None = None
    validation: Performance | None = None

    def note_values(self) -> Iterator[Note]:
        yield from self._basis()
        if self.time:
            yield "time", {"time": self.label(self.time)}
        if self.references:
            yield "references", {"categories": "; ".join(self._equals(*pair) for pair in self.references.items())}
        if unused := [self._equals(name, code) for name, codes in self.unused.items() for code in codes]:
            yield "unused", {"categories": "; ".join(unused)}
        if missing := [f"{self.label(name)} {n or 'hidden'}" for name, n in self.missing.items() if n != 0]:
            yield "missing", {"columns": ", ".join(missing)}
        yield from self._methods()
        if self.people and self.people < self.rows:
            yield "repeated" if self.errors in ("clustered", "sites") else "people", {"people": self.people}
        if self.rows < FEW_ROWS * len(self.estimates):
            yield "few_rows", {"few": FEW_ROWS}
        if changing := [test.term for test in self.proportional_hazards if test.p < 0.05]:
            yield "hazards", {"terms": "; ".join(changing)}
        if self.performance:
            yield "performance_within" if self.site_effects else "performance", self.performance.auc_texts
        if self.validation:
            yield "validation", self.validation.auc_texts
        yield from super().note_values()

    def random_effect_texts(self, sites: Heterogeneity) -> list[str]:
        """A term's random-effects estimate and its interval, on the scale of its `effect`."""
        estimate = next(one for one in self.estimates if one.term == sites.term)
        update: dict[str, float] = {"coefficient": sites.random, "low": sites.low, "high": sites.high}
        if estimate.ratio is not None:
            ratios = (math.exp(min(end, 700.0)) for end in update.values())
            update = dict(zip(("ratio", "ratio_low", "ratio_high"), ratios, strict=True))
        return estimate.model_copy(update=update).effect_texts

    def _methods(self) -> Iterator[Note]:
        if self.site_effects:
            yield "site_effects", {}
            if self.one_outcome_sites:
                yield "one_outcome", {"sites": self.one_outcome_sites}
            if not self.heterogeneity:
                yield "no_heterogeneity", {}
        elif self.site_warning:
            yield "site_warning", {"terms": "; ".join(self.site_warning)}
        elif self.site_warning is None and not self.time and any(one.column for one in self.estimates):
            yield "no_site_check", {}
        if self.weights:
            yield "weights", {"weights": self.label(self.weights)}
        if self.errors != "model":
            yield f"{self.errors}_errors", {}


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
        grid, options = self.grid, list[list[float]]()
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


class RiskFit(Model):
    """Fitted curves, trees or a network. `rows` counts the training rows.

    Attributes:
        auc: The area under the ROC curve on the held-out rows; None without them.
        performance: The same with its interval, and the calibration.
        tested: The number of held-out rows.
        untested: Whether there is no `auc` because too few people were held out.
        left_out: The columns that too few sites know.
        merged: The columns with a small group that joined a larger one in training.
        importance: Each column's share in the predictions of curves or trees.
        curves: For each column, pairs of a bin's name and what it adds to the log-odds.
        depth: The depth of the trees.
    """

    auc: float | None
    performance: Performance | None = None
    tested: int = 0
    untested: bool = False
    left_out: list[str] = []
    merged: list[str] = []
    importance: dict[str, float] = {}
    curves: dict[str, list[tuple[str, float]]] = {}
    depth: int | None = None

    def note_values(self) -> Iterator[Note]:
        yield from self._basis()
        if self.auc is not None:
            yield "auc", {"auc": f"{self.auc:.3f}", "tested": self.tested}
        if test := self.performance:
            yield "auc_interval", {**test.auc_texts, "ratio": f"{test.observed_to_expected:.2f}"}
        if self.untested:
            yield "untested", {}
        for key, columns in (("left_out", self.left_out), ("merged", self.merged)):
            if columns:
                yield key, {"columns": ", ".join(columns)}
        yield from super().note_values()


RiskKind = Literal["curves", "trees", "network"]
RISK_TITLES = {"curves": "Additive curves", "trees": "Boosted trees", "network": "Neural network"}


def read_result(version: Mapping[str, Any]) -> Summary | SurvivalCurves | Fit | RiskFit:
    """The result in a version's tensors, of NumPy or torch. Raises OperatorError if there is none."""
    if not {RESULT, DICTIONARY} <= version.keys():
        raise OperatorError("this is not the result of a study, or its run has not finished")
    try:
        stored, dictionary = (json.loads(bytes(version[name].tolist())) for name in (RESULT, DICTIONARY))
        kinds = {"statistics": Summary, "table": Summary, "survival": SurvivalCurves, "regression": Fit}
        kind = {**kinds, **dict.fromkeys(RISK_TITLES, RiskFit)}[stored["kind"]]
        return kind.model_validate({**_implied(stored, dictionary), **stored, "dictionary": dictionary})
    except (ValidationError, LookupError, ValueError):
        raise OperatorError("this release of Murmur can't read the result: upgrade it") from None


def p_text(p: float, *, named: bool = True) -> str:
    """A p-value as journals print it: "p = 0.004", or in a table "0.004"."""
    if p < 0.001:
        return "p < 0.001" if named else "<0.001"
    return "p = " * named + f"{p:.3f}"


def _implied(stored: Mapping[str, Any], dictionary: Mapping[str, Any]) -> dict[str, Any]:
    """What results of earlier releases computed without saying so. Their event was always the second category."""
    if stored["kind"] in ("statistics", "table"):
        return {"quartile_type": 1}
    if "outcome" in stored:
        return {}
    columns, outcome = dictionary["columns"], stored.get("formula", "").partition("~")[0].strip()
    implied: dict[str, Any] = {"outcome": (outcome := outcome or dictionary["outcome"])}
    if categories := columns[outcome].get("categories"):
        event = categories[1]
        implied |= {"event": event, "event_label": columns[outcome].get("labels", {}).get(event, event)}
    if family := stored.get("family"):
        effects = {"logistic": "odds ratio", "poisson": "rate ratio", "cox": "hazard ratio", "linear": "coefficient"}
        references = {name: c["categories"][0] for name, c in columns.items() if "categories" in c and name != outcome}
        time = dictionary["time"] if family == "cox" else None
        implied |= {"effect": effects[family], "references": references, "time": time}
    return implied


def _rounded(number: float, decimals: int) -> str:
    """With at least these decimals, and at least two, or three significant digits if the number is small or large."""
    exponent = _exponent(number)
    if not -5 < exponent < 6:
        return f"{number:.{min(15, max(2, exponent + decimals))}e}"
    return f"{number:.{max(0, decimals, 2 if -1 <= exponent < 2 else 2 - exponent)}f}"


def _exponent(number: float) -> int:
    return math.floor(math.log10(abs(number))) if number else 0
