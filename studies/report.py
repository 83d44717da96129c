"""A fitted regression in the study's own units: coefficients, errors, intervals, p-values, ratios and tests."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
from torch import Tensor

from murmur.protocol.fit_checks import JointTest
from murmur.protocol.study_results import NOTES, Estimate, Fit

from .design import Array, Design, Factor
from .families import family_named

# P = terms

LEVEL, NORMAL_REACH = 0.95, 1.959963984540054  # of intervals, and the standard errors that it spans on each side


@dataclass(frozen=True, slots=True)
class Fitted:
    """weights (P,), covariance (P, P): for scaled columns. A constant without a variance has no estimate.

    freedom: the residual degrees of freedom for t and F tests; 0 for large-sample tests.
    """

    design: Design
    weights: Array
    covariance: Array
    freedom: int

    def estimates(self) -> list[Estimate]:
        """The terms in the dictionary's units."""
        from scipy import special  # scipy.stats takes a second to import

        design = self.design
        terms = list[Estimate]()
        back = np.diag([1 / term.width for term in design.terms])
        back[0, 1:] = [-term.centre / term.width for term in design.terms[1:]]
        back *= design.outcome.width
        weights = back @ self.weights
        errors = np.sqrt(np.diag(back @ self.covariance @ back.T))
        weights[0] += design.outcome.centre
        cdf = partial(special.stdtr, self.freedom) if self.freedom else special.ndtr
        reach = float(special.stdtrit(self.freedom, (1 + LEVEL) / 2)) if self.freedom else NORMAL_REACH
        for term, weight, error in zip(design.terms, weights.tolist(), errors.tolist(), strict=True):
            if not term.factors and not self.covariance[0, 0]:
                continue
            low = weight - reach * error
            high = weight + reach * error
            has_ratio = not design.family.gaussian and bool(term.column)
            ratio, ratio_low, ratio_high = map(_exp, (weight, low, high)) if has_ratio else (None, None, None)
            label = " × ".join(map(_label, term.factors)) or term.name
            if has_ratio and term.column == design.baseline:
                label += f" ({design.family.effect.removesuffix(' ratio')}, not a ratio)"
            terms.append(
                Estimate(
                    term=term.name,
                    column=term.column,
                    label=label,
                    unit=", ".join(one.variable.column.unit for one in term.factors if _has_unit(one)),
                    coefficient=weight,
                    error=error,
                    p=float(2 * cdf(-abs(weight / error))),
                    low=low,
                    high=high,
                    ratio=ratio,
                    ratio_low=ratio_low,
                    ratio_high=ratio_high,
                )
            )
        return terms

    def tests(self) -> list[JointTest]:
        """Wald tests of the effects with several terms, and of the curved part of splines."""
        from scipy import special

        groups = dict[str, list[int]]()
        tests = list[JointTest]()
        for at, term in enumerate(self.design.terms):
            groups.setdefault(term.column, []).append(at)
            if any(one.piece for one in term.factors):
                groups.setdefault(f"{term.column}, nonlinear", []).append(at)
        for name, places in groups.items():
            if ((df := len(places)) > 1 and name != self.design.baseline) or name.endswith(", nonlinear"):
                own = self.weights[places]
                chi2 = float(own @ np.linalg.solve(self.covariance[np.ix_(places, places)], own))
                p = float(special.fdtrc(df, self.freedom, chi2 / df)) if self.freedom else chi2_p(chi2, df)
                tests.append(JointTest(term=name, chi2=chi2, df=df, p=p))
        return tests


def hazard_tests(
    estimates: Sequence[Estimate], information: Tensor, trend: Tensor, times: Tensor, events: int
) -> list[JointTest]:
    """Whether scaled Schoenfeld residuals change with time. Grambsch and Therneau 1994, doi:10.1093/biomet/81.3.515.

    trend: (P,), the sum of residual times time. times: the sums of the events' times and of their squares.
    """
    variation = float(times[1] - times[0] ** 2 / events) / events
    if variation <= 1e-12 * float(times[1]) / events:  # all events at one time
        return []
    inverse = information.inverse()
    each = ((inverse @ trend).square() / inverse.diagonal() / variation).tolist()
    tests = [(one.term, chi2, 1) for one, chi2 in zip(estimates, each, strict=True)]
    tests.append(("all terms", float(trend @ inverse @ trend) / variation, len(each)))
    return [JointTest(term=term, chi2=chi2, df=df, p=chi2_p(chi2, df)) for term, chi2, df in tests]


def chi2_p(chi2: float, df: int) -> float:
    from scipy import special

    return float(special.chdtrc(df, chi2))


def changed_conclusions(pooled: Sequence[Estimate], adjusted: Sequence[Estimate]) -> list[str]:
    """The labels of the terms whose interval excludes 0 in one fit only, or on different sides."""
    pairs = zip(pooled, adjusted, strict=True)
    return [one.label for one, other in pairs if (one.low > 0, one.high < 0) != (other.low > 0, other.high < 0)]


def method(design: Design, errors: str, *, site_effects: bool) -> str:
    """Sentences for the methods of a paper."""
    formula = design.formula
    weights = design.row_weights
    sentences = (
        design.family.method,
        formula.entry and f"Rows were at risk after {formula.entry.name}.",
        site_effects and not design.family.timed and "Each site had its own intercept.",
        *(f"{one.name} was an offset." for one in formula.offsets),
        *(
            f"{name} was a restricted cubic spline with knots at {', '.join(f'{knot:g}' for knot in knots)}."
            for name, knots in formula.knots.items()
        ),
        weights and f"Rows were weighted by {weights.name}.",
        NOTES.get(f"{errors}_errors"),
    )
    return " ".join(one for one in sentences if one)


def paragraph(fit: Fit) -> str:
    """A regression in the words of a paper's results section."""
    family = family_named(fit.family)
    effects = "; ".join(f"{one.label} {one.text}" for one in fit.estimates if one.column or len(fit.estimates) == 1)
    elsewhere = ("rows", "event", "to_check", "site_effects", "weights", f"{fit.errors}_errors")
    sentences = (
        f"A {family.title} regression for {fit.target} was fitted to {fit.rows} complete rows from {fit.sites} sites"
        + (f" with {fit.events} events." if fit.event else "."),
        *(NOTES[key].format(**values) for key, values in fit.note_values() if key not in elsewhere),
        NOTES["to_check"].format(columns=", ".join(map(fit.label, fit.to_check))) if fit.to_check else "",
        fit.method or family.method,
        "Only masked sums over all sites were shared (Murmur, federated Newton's method).",
        f"{family.effect.capitalize()}s with 95 % confidence intervals: {effects}.",
    )
    return " ".join(filter(None, sentences))


def per(unit: str) -> str:
    """What a coefficient is for: one of the unit."""
    return f"per {unit.removesuffix('s') if unit in ('years', 'months', 'weeks', 'days', 'hours') else unit}"


def _has_unit(factor: Factor) -> bool:
    return bool(factor.variable.column.unit) and not factor.knots


def _label(factor: Factor) -> str:
    column = factor.variable.column
    name = column.label or factor.variable.name
    if factor.category:
        return f"{name}: {column.labels.get(factor.category, factor.category)}"
    return f"{name}, {per(column.unit)}" if _has_unit(factor) else name + factor.suffix


def _exp(value: float) -> float:
    return math.exp(min(value, 700.0))
