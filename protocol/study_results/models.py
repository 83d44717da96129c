"""Fitted regressions and risk models."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Literal

from ..families import FAMILY_DESCRIPTIONS
from ..fit_checks import Heterogeneity, JointTest, Performance
from .base import Model, Values
from .texts import Note, exponent, p_text, rounded

FEW_ROWS = 10  # per term of a regression


class Estimate(Values):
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
        numbers = self.effect
        neutral = float(self.ratio is not None)
        decimals = 1 - exponent(numbers[2] - numbers[1])
        while any(end != neutral == float(rounded(end, decimals)) for end in numbers[1:]):
            decimals += 1
        return [rounded(number, decimals) for number in numbers]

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
        concordance: In a Cox regression without weights, Harrell's C over the pairs of rows within sites.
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
    concordance: float | None = None
    heterogeneity: list[Heterogeneity] = []
    performance: Performance | None = None
    validation: Performance | None = None

    @property
    def family_title(self) -> str:
        """The family's name in a sentence, for example "modified Poisson" for `risk-ratio`."""
        description = FAMILY_DESCRIPTIONS.get(self.family)  # a later release may have more families
        return description.title if description else self.family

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
        if self.concordance is not None:
            yield "concordance", {"concordance": f"{self.concordance:.3f}"}
        if self.performance:
            yield "performance_within" if self.site_effects else "performance", self.performance.auc_texts
            yield from _rounding(self.performance)
            if self.site_effects and len(self.performance.calibration) > 1:
                yield "tenths", {}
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
            yield from _rounding(test)
        if self.untested:
            yield "untested", {}
        for key, columns in (("left_out", self.left_out), ("merged", self.merged)):
            if columns:
                yield key, {"columns": ", ".join(columns)}
        yield from super().note_values()


RiskKind = Literal["curves", "trees", "network"]
RISK_TITLES = {"curves": "Additive curves", "trees": "Boosted trees", "network": "Neural network"}


def _rounding(performance: Performance) -> Iterator[Note]:
    if performance.auc_error:
        yield "auc_error", {"error": f"{math.ceil(performance.auc_error * 1e4) / 1e4:.4f}"}
