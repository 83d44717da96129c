"""Fitted regressions and risk models."""

import math
from collections.abc import Iterator, Mapping
from statistics import NormalDist
from typing import Literal, Self

from ..families import FAMILY_DESCRIPTIONS, LINEAR, POISSON
from ..fit_checks import Heterogeneity, JointTest, Performance, PrecisionRecall, SiteFit
from .base import Model, Values
from .texts import SUPPRESSED, Note, exponent, format_fixed, format_number, p_text

FEW_ROWS = 10  # with fewer rows per term, a regression warns that its standard errors may be too small
OVERDISPERSED = 1.5  # from this deviance per degree of freedom, a Poisson regression warns of its standard errors
RARE_SHARE = 0.05  # with a smaller share of events, a regression shows its average precision and alert thresholds
_MAX_LOG_RATIO = 700.0  # math.exp overflows a little above this


class Estimate(Values):
    """One term of a regression, with 95 % confidence intervals.

    Attributes:
        term: The column, and for a category its code.
        unit: The unit of a continuous variable. The coefficient is per unit.
        coefficient: The estimate, with its standard `error`, `p`-value and the interval from `low` to `high`.
        ratio: The odds, rate or hazard ratio, with the interval from `ratio_low` to `ratio_high`. None in a linear
            regression and for the intercept.
        column: The column; empty for the intercept.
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

    def with_coefficient(self, coefficient: float, error: float) -> Estimate:
        """Return another estimate of this term, such as a site's, with its interval from the normal distribution."""
        normal = NormalDist()
        reach = normal.inv_cdf(0.975) * error
        low, high = coefficient - reach, coefficient + reach
        p = 2 * normal.cdf(-abs(coefficient / error))
        update = {"coefficient": coefficient, "error": error, "p": p, "low": low, "high": high}
        if self.ratio is not None:
            update |= {"ratio": _to_ratio(coefficient), "ratio_low": _to_ratio(low), "ratio_high": _to_ratio(high)}
        return self.model_copy(update=update)

    @property
    def effect_texts(self) -> list[str]:
        """The effect with two digits of the interval's width, and more if an end would round to "no effect"."""
        effect, low, high = self.effect
        no_effect = 0.0 if self.ratio is None else 1.0

        # Differences near 0 need no further digits, so all three numbers get the same decimals.
        write = format_fixed if self.ratio is None else format_number

        def rounds_to_no_effect(end: float, decimals: int) -> bool:
            return end != no_effect and float(write(end, decimals)) == no_effect

        decimals = 1 - exponent(high - low)
        if self.ratio is None:
            decimals = max(decimals, 2 if max(-low, high) < 100 else 0)
        while rounds_to_no_effect(low, decimals) or rounds_to_no_effect(high, decimals):
            decimals += 1
        return [write(number, decimals) for number in (effect, low, high)]

    @property
    def text(self) -> str:
        """The effect as papers print it: "1.24 (1.10 to 1.38), p = 0.004"."""
        value, low, high = self.effect_texts
        return f"{value} ({low} to {high}), {p_text(self.p)}"


class LevelCount(Values):
    """The complete rows at one level of a variable, and how many of them have the event."""

    rows: int
    events: int


class ReferenceLevel(Values):
    """The level with which a variable's other levels are compared.

    Attributes:
        label: Its name for readers, for example "Sex: Female".
        term: The column and the level's code, as in `Estimate`.
    """

    label: str
    term: str = ""


class Fit(Model):
    """A fitted regression in the study's units. `rows` counts the complete rows.

    Attributes:
        formula: The formula.
        family: `linear`, `logistic`, `poisson`, `cox` or `risk-ratio`.
        effect: What the estimates' `effect` is, for example "odds ratio".
        estimates: The terms, beginning with the intercept if there is one.
        time: The column with the time until the event, in a Cox regression.
        strata: The variables by which a Cox regression is stratified, besides the site.
        references: The reference category of each column that has categories.
        unused: The categories without usable rows, by column. They have no estimate.
        withheld: The variables that lack estimates, because only the alphabet chose their `merged_levels`.
        level_counts: For an outcome with two categories, the counts by variable and level. A variable has none if they
            would reveal a small group, alone or subtracted from a table of all rows.
        missing: The number of rows in which each column is missing; None if they are few, or all at one site.
        deviance: The deviance; in a linear regression, the sum of squared residuals.
        method: Sentences about the model and its standard errors, for the methods of a paper.
        errors: The kind of standard errors: `model`, `robust`, `clustered`, `sites` or `scaled`.
        weights: The column or expression that weights the rows.
        site_effects: Whether each site had its own intercept.
        one_outcome_sites: With site effects, the number of sites whose outcome never varies, so that they add nothing.
        site_warning: The terms whose conclusion would change with site effects; None if that was not checked.
        tests: Wald tests of the terms that have several coefficients, and of the curvature of splines.
        proportional_hazards: In a Cox regression without weights, a test for each estimate, and last one for all.
        concordance: In a Cox regression without weights, Harrell's C over the pairs of rows within sites.
        heterogeneity: With site effects, how each estimate differs between sites, if enough can estimate the term.
        site_fits: With `by_site`, the own fits of the sites that share their totals.
        performance: How well a logistic regression or a model of risk ratios predicts its own rows.
        validation: How well it predicts each site's rows if that site is left out of the fit, over all sites.
        performance_suppressed: Whether these two are missing because they would reveal a small count.
    """

    kind: str = "regression"
    formula: str
    family: str
    effect: str
    estimates: list[Estimate]
    time: str | None = None
    strata: list[str] = []
    references: dict[str, str] = {}
    unused: dict[str, list[str]] = {}
    withheld: list[str] = []
    level_counts: dict[str, dict[str, LevelCount]] = {}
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
    concordance: float | None = None
    heterogeneity: list[Heterogeneity] = []
    site_fits: list[SiteFit] = []
    performance: Performance | None = None
    validation: Performance | None = None
    performance_suppressed: bool = False

    @property
    def family_title(self) -> str:
        """The family's name in a sentence, for example "modified Poisson" for `risk-ratio`."""
        description = FAMILY_DESCRIPTIONS.get(self.family)  # a later release may have more families
        return description.title if description else self.family

    @property
    def alerts(self) -> PrecisionRecall | None:
        """The average precision and alert thresholds to show. A regression shows them only for a rare event."""
        figures = self.performance.precision_recall if self.performance else None
        return figures if figures and figures.event_share < RARE_SHARE else None

    def note_values(self) -> Iterator[Note]:
        """Yield each note as its key in NOTES and its values, so that pages can translate it."""
        yield from self._sample_notes()
        yield from self._column_notes()
        yield from self._method_notes()
        yield from self._assumption_notes()
        yield from self._performance_notes()
        yield from super().note_values()

    def with_site_labels(self, labels: Mapping[str, str]) -> Self:
        if not self.site_fits:
            return self
        by_name = {site.site: site for site in self.site_fits}
        site_fits = [
            by_name[name].model_copy(update={"site": label}) for name, label in labels.items() if name in by_name
        ]
        return self.model_copy(update={"site_fits": site_fits})

    def terms_with_references(self) -> list[Estimate | ReferenceLevel]:
        """Return the estimates without the intercept, with each variable's reference level before its other levels."""
        estimated_terms = {estimate.term for estimate in self.estimates}
        unlisted = dict(self.references)

        terms: list[Estimate | ReferenceLevel] = []
        for estimate in self.estimates:
            column = estimate.column
            code = unlisted.pop(column, None)
            # Without an intercept, a level can have an estimate and be the reference in an interaction.
            if code is not None and f"{column}: {code}" not in estimated_terms:
                label = f"{self.label(column)}: {self.label(column, code)}"
                terms.append(ReferenceLevel(label=label, term=f"{column}: {code}"))
            if column:
                terms.append(estimate)
        return terms

    def events_text(self, term: Estimate | ReferenceLevel) -> str:
        """Return a level's events and rows, as in "12/340"; empty if the term has no `level_counts`."""
        for column, counts in self.level_counts.items():
            for code, count in counts.items():
                if term.term == f"{column}: {code}":
                    return f"{count.events:,}/{count.rows:,}"
        return ""

    def random_effect_texts(self, sites: Heterogeneity) -> list[str]:
        """Return a term's random-effects estimate and the ends of its interval, on the scale of its `effect`."""
        estimate = next(estimate for estimate in self.estimates if estimate.term == sites.term)
        return estimate.with_coefficient(sites.random, sites.random_error).effect_texts

    def _column_notes(self) -> Iterator[Note]:
        """Yield the notes on the time column, reference levels, levels without rows, and missing values."""
        if self.time:
            yield "time", {"time": self.label(self.time)}
        if self.strata:
            yield "strata", {"columns": ", ".join(map(self.label, self.strata))}

        if self.references:
            references = [self._category_text(column, code) for column, code in self.references.items()]
            yield "references", {"categories": "; ".join(references)}

        effects = [*dict.fromkeys(estimate.column for estimate in self.estimates if estimate.column)]
        interacting = [
            name for name in effects if any(f":{name}:" in f":{other}:" for other in effects if other != name)
        ]
        if interacting:
            yield "interactions", {"terms": ", ".join(map(self.label, interacting))}

        for column in self.withheld:
            groups = [", ".join(self.label(column, code) for code in group) for group in self.merged_levels[column]]
            yield "withheld_levels", {"column": self.label(column), "categories": "; ".join(groups)}

        merged = [column for column in self.merged_levels if column not in self.withheld]
        estimated = [column for column in merged if any(f":{column}:" in f":{name}:" for name in effects)]
        yield from self._merged_notes(estimated)
        if dropped := [column for column in merged if column not in estimated]:
            yield "dropped", {"columns": ", ".join(map(self.label, dropped))}

        unused: list[str] = []
        for column, codes in self.unused.items():
            unused += [self._category_text(column, code) for code in codes]
        if unused:
            yield "unused", {"categories": "; ".join(unused)}

        missing: list[str] = []
        for column, count in self.missing.items():
            if count != 0:  # None is a suppressed count
                missing.append(f"{self.label(column)} {count or SUPPRESSED}")
        if missing:
            yield "missing", {"columns": ", ".join(missing)}

    def _method_notes(self) -> Iterator[Note]:
        """Yield the notes on how the fit treats differences between sites, on weights and on standard errors."""
        if self.site_effects:
            yield "site_effects", {}
            if self.one_outcome_sites:
                yield "one_outcome", {"sites": self.one_outcome_sites}
            yield from self._site_notes()
        elif self.site_warning:
            yield "site_warning", {"terms": "; ".join(self.site_warning)}
        elif self.site_warning is None and not self.time:  # not compared with site effects, and no Cox regression
            has_predictors = any(estimate.column for estimate in self.estimates)
            if has_predictors:
                yield "no_site_check", {}

        if self.weights:
            yield "weights", {"weights": self.label(self.weights)}
        if self.errors != "model":
            yield f"{self.errors}_errors", {}

    def _site_notes(self) -> Iterator[Note]:
        """Yield the notes on the heterogeneity and on the sites' own fits."""
        described_terms = {sites.term for sites in self.heterogeneity}
        if undescribed := [estimate.label for estimate in self.estimates if estimate.term not in described_terms]:
            yield "no_heterogeneity", {"terms": "; ".join(undescribed)}

        if not self.names_sites:
            if any(sites.sites < self.sites for sites in self.heterogeneity):
                yield "heterogeneity_sites", {}
            return

        yield "site_fits", {}
        in_pooled_model = [site for site in self.site_fits if not site.lacking]
        if sum(len(site.estimates) for site in in_pooled_model) < self.sites * len(self.estimates):
            yield "hidden_site_fits", {"limit": self.min_people}
        for site in self.site_fits:
            if site.lacking:
                yield "lacking_at_site", {"site": site.site, "columns": ", ".join(map(self.label, site.lacking))}

    def _assumption_notes(self) -> Iterator[Note]:
        """Yield the notes on several rows per person, few rows per term, and assumptions that seem not to hold."""
        if self.has_repeated_rows:
            key = "repeated" if self.errors in ("clustered", "sites") else "people"
            yield key, {"people": self.people}
        if self.rows < FEW_ROWS * len(self.estimates):
            yield "few_rows", {"few": FEW_ROWS}

        dispersion = self.deviance / max(1, self.rows - len(self.estimates))
        if self.family == POISSON.name and self.errors == "model" and not self.event and dispersion >= OVERDISPERSED:
            yield "overdispersion", {"ratio": f"{dispersion:.1f}"}
        if self.family == LINEAR.name and "offset(log(" in self.formula.replace(" ", "") and self._has_counts():
            yield "linear_rate", {}

        if self.proportional_hazards:
            yield "hazards_method", {}
        labels = {estimate.term: estimate.label for estimate in self.estimates}
        changing_terms = [labels.get(test.term, test.term) for test in self.proportional_hazards[:-1] if test.p < 0.05]
        if changing_terms:
            yield "hazards", {"terms": "; ".join(changing_terms)}
        elif self.proportional_hazards and self.proportional_hazards[-1].p < 0.05:
            yield "hazards_global", {}

    def _has_counts(self) -> bool:
        return self._column_definition(self.outcome).get("type") == "whole"

    def _performance_notes(self) -> Iterator[Note]:
        """Yield the notes on how well the model predicts."""
        if self.concordance is not None:
            yield "concordance", {"concordance": f"{self.concordance:.3f}"}
        if self.performance_suppressed:
            yield "hidden_performance", {}
        if self.performance:
            key = "performance_within" if self.site_effects else "performance"
            yield key, self.performance.auc_texts
            yield from _auc_rounding_notes(self.performance)
            if self.site_effects and len(self.performance.calibration) > 1:
                yield "tenths", {}
        yield from alert_notes(self.alerts)
        if self.validation:
            yield "validation", self.validation.auc_texts
        if self.validation or (self.performance and self.site_effects):
            yield "auc_weights", {}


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
        bins: The most bins into which the trees divide a number.
        options: The options of the trees that differ from their defaults.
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
    bins: int | None = None
    options: dict[str, int | float] = {}

    @property
    def alerts(self) -> PrecisionRecall | None:
        """The average precision and alert thresholds on the held-out rows; None without these rows."""
        return self.performance.precision_recall if self.performance else None

    def note_values(self) -> Iterator[Note]:
        """Yield the notes on the rows, the test on held-out rows and the columns, as keys in NOTES with values."""
        yield from self._sample_notes()

        if self.auc is not None:
            yield "auc", {"auc": f"{self.auc:.3f}", "tested": self.tested}
        if performance := self.performance:
            yield "auc_interval", {**performance.auc_texts, "ratio": f"{performance.observed_to_expected:.2f}"}
            yield from _auc_rounding_notes(performance)
            if performance.auc_high < 0.5:
                yield "worse_than_guessing", {}
        yield from alert_notes(self.alerts)
        if self.untested:
            yield "untested", {}

        if self.left_out:
            yield "left_out", {"columns": ", ".join(self.left_out)}
        if self.merged:
            yield "merged", {"columns": ", ".join(self.merged)}
        yield from super().note_values()


RiskKind = Literal["curves", "trees", "network"]
RISK_TITLES = {"curves": "Additive curves", "trees": "Boosted trees", "network": "Neural network"}


def alert_notes(alerts: PrecisionRecall | None) -> Iterator[Note]:
    """Yield the notes on an average precision and its thresholds, which evaluations have too."""
    if not alerts:
        return
    yield "average_precision", alerts.texts
    if alerts.points:
        yield "thresholds", {"step": alerts.step}
    if alerts.points and alerts.unreached:
        yield "unreached", {}


def _to_ratio(coefficient: float) -> float:
    return math.exp(min(coefficient, _MAX_LOG_RATIO))


def _auc_rounding_notes(performance: Performance) -> Iterator[Note]:
    if performance.auc_error:
        bound = math.ceil(performance.auc_error * 1e4) / 1e4  # rounded up to four decimals
        yield "auc_error", {"error": f"{bound:.4f}"}
