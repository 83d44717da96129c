"""A fitted regression in the study's own units: coefficients, standard errors, intervals, p-values, ratios, tests."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
from torch import Tensor

from murmur.protocol.fit_checks import JointTest
from murmur.protocol.study_results import NOTES, Estimate, Fit
from murmur.protocol.study_results.labels import without_unit

from .design import Array, Design, Factor, Term
from .families import family_named
from .formulas.expressions import Variable

# P = terms

LEVEL = 0.95  # of confidence intervals
NORMAL_CRITICAL_VALUE = (
    1.959963984540054  # the standard errors on each side of such an interval, for a normal distribution
)
SMALL_SHIFT = 0.5  # of z; p = 0.07 and p = 0.04 are the same conclusion
LARGE_CHANGE = 0.2  # of a coefficient; with many rows, even a trivial change leaves the confidence interval

# A paper states findings. These replace the notes that address the analyst; an empty text leaves a note out.
PAPER_NOTES = NOTES | {
    "site_warning": "In a sensitivity analysis with site effects, the conclusion changed for {terms}.",
    "to_check": "Not all sites had confirmed the coding of {columns}.",
    "padded": "To protect privacy, the sites left out a few randomly chosen people (padding), so that no two results "
    "differ by fewer than {limit} people.",
    "missing_as_unlisted": "Rows in which {label} is missing were analysed as not having a listed value.",
    "near": "",
    "near_question": "",
    "near_events": "",
    "linear_rate": "",
    "overdispersion": "The deviance was {ratio} times its degrees of freedom, which the intervals ignore.",
    "waiting": "",
    "unrecorded": "",
}


@dataclass(frozen=True, slots=True)
class Fitted:
    """The estimate of a regression, for the design's scaled terms.

    Attributes:
        design: The design, without the categories that have no rows.
        coefficients: (P,) the coefficients, the intercept first.
        covariance: (P, P) their covariance. An intercept whose variance is 0 has no estimate.
        freedom: The residual degrees of freedom for t and F tests, or 0 for large-sample tests.
    """

    design: Design
    coefficients: Array
    covariance: Array
    freedom: int

    def estimates(self) -> list[Estimate]:
        """Return each term's estimate in the dictionary's units, with its Wald interval and its two-sided p-value.

        These use the t distribution if there are residual degrees of freedom, otherwise the normal distribution. An
        intercept without an estimate is left out.
        """
        from scipy import special  # scipy.stats takes a second to import

        coefficients, standard_errors = self._unscale()
        if self.freedom:
            cdf = partial(special.stdtr, self.freedom)
            critical_value = float(special.stdtrit(self.freedom, (1 + LEVEL) / 2))
        else:
            cdf = special.ndtr
            critical_value = NORMAL_CRITICAL_VALUE

        estimates = list[Estimate]()
        for term, coefficient, standard_error in zip(self.design.terms, coefficients, standard_errors, strict=True):
            is_intercept = not term.factors
            if is_intercept and not self.covariance[0, 0]:
                continue

            low = coefficient - critical_value * standard_error
            high = coefficient + critical_value * standard_error
            has_ratio = not self.design.family.gaussian and bool(term.column)
            estimates.append(
                Estimate(
                    term=term.name,
                    column=term.column,
                    label=self._term_label(term, has_ratio),
                    unit=", ".join(factor.variable.column.unit for factor in term.factors if _has_unit(factor)),
                    coefficient=coefficient,
                    error=standard_error,
                    p=float(2 * cdf(-abs(coefficient / standard_error))),
                    low=low,
                    high=high,
                    ratio=_capped_exp(coefficient) if has_ratio else None,
                    ratio_low=_capped_exp(low) if has_ratio else None,
                    ratio_high=_capped_exp(high) if has_ratio else None,
                )
            )
        return estimates

    def tests(self) -> list[JointTest]:
        """Return Wald tests that all terms of an effect are 0, and that all curved pieces of a spline are.

        The statistic is b' V⁻¹ b, for the terms' coefficients b with the covariance V. It is compared with a chi²
        distribution, or, if there are residual degrees of freedom, divided by the number of terms for an F test.
        An effect with one term needs no joint test. Neither does one whose categories replace the intercept.
        """
        from scipy import special

        terms_by_test = dict[str, list[int]]()
        for index, term in enumerate(self.design.terms):
            terms_by_test.setdefault(term.column, []).append(index)
            # Only a basis that has the line itself separates the nonlinear part.
            has_r_basis = any(factor.spline and factor.spline.has_r_basis for factor in term.factors)
            if any(factor.is_curved for factor in term.factors) and not has_r_basis:
                terms_by_test.setdefault(f"{term.column}, nonlinear", []).append(index)

        tests = list[JointTest]()
        for name, terms in terms_by_test.items():
            df = len(terms)
            has_several_comparisons = df > 1 and name != self.design.baseline
            if has_several_comparisons or name.endswith(", nonlinear"):
                coefficients = self.coefficients[terms]
                covariance = self.covariance[np.ix_(terms, terms)]
                chi2 = float(coefficients @ np.linalg.solve(covariance, coefficients))
                p = float(special.fdtrc(df, self.freedom, chi2 / df)) if self.freedom else chi2_p(chi2, df)
                tests.append(JointTest(term=name, chi2=chi2, df=df, p=p))
        return tests

    def _unscale(self) -> tuple[list[float], list[float]]:
        """Return the coefficients and their standard errors for the terms and the outcome in their own units.

        A scaled term is (x - centre) / width. So the coefficient of x is the scaled one divided by the width, and the
        centre moves into the intercept. This is a linear map A, under which the covariance V becomes A V A'.
        """
        design = self.design
        to_units = np.diag([1 / term.width for term in design.terms])
        to_units[0, 1:] = [-term.centre / term.width for term in design.terms[1:]]
        to_units *= design.outcome.width

        coefficients = to_units @ self.coefficients
        coefficients[0] += design.outcome.centre
        standard_errors = np.sqrt(np.diag(to_units @ self.covariance @ to_units.T))
        return coefficients.tolist(), standard_errors.tolist()

    def _term_label(self, term: Term, has_ratio: bool) -> str:
        """Return a term's name for readers. A category that replaces the intercept has odds or a rate, not a ratio."""
        label = " × ".join(map(_factor_label, term.factors)) or term.name
        if has_ratio and term.column == self.design.baseline:
            label += f" ({self.design.family.effect.removesuffix(' ratio')}, not a ratio)"
        return label


def hazard_tests(
    estimates: Sequence[Estimate], information: Tensor, trend: Tensor, time_sums: Tensor, events: int
) -> list[JointTest]:
    """Test a Cox regression for proportional hazards: whether its scaled Schoenfeld residuals change with time.

    With the trend u, the information matrix I, and the variance v of the events' times, the chi² statistic of term j
    is (I⁻¹ u)ⱼ² / ((I⁻¹)ⱼⱼ v). That of all terms together is u' I⁻¹ u / v.

    Source: Grambsch and Therneau 1994, "Proportional Hazards Tests and Diagnostics Based on Weighted Residuals",
    doi:10.1093/biomet/81.3.515.

    Args:
        estimates: The terms, for their names.
        information: Their (P, P) information matrix at the estimate.
        trend: (P,) the sum over the events of the Schoenfeld residual multiplied by the time.
        time_sums: The sum of the events' times, and the sum of their squares.
        events: The number of events.

    Returns:
        A test for each term, and last one for all terms. There are none if all events are at one time.
    """
    time_sum, square_sum = time_sums
    time_variance = float(square_sum - time_sum**2 / events) / events
    if time_variance <= 1e-12 * float(square_sum) / events:
        return []

    covariance = information.inverse()
    chi2_by_term = ((covariance @ trend).square() / covariance.diagonal() / time_variance).tolist()
    overall_chi2 = float(trend @ covariance @ trend) / time_variance

    statistics = [(estimate.term, chi2, 1) for estimate, chi2 in zip(estimates, chi2_by_term, strict=True)]
    statistics.append(("all terms", overall_chi2, len(chi2_by_term)))
    return [JointTest(term=term, chi2=chi2, df=df, p=chi2_p(chi2, df)) for term, chi2, df in statistics]


def chi2_p(chi2: float, df: int) -> float:
    """Return the p-value of a chi² statistic with `df` degrees of freedom."""
    from scipy import special

    return float(special.chdtrc(df, chi2))


def changed_conclusions(pooled: Sequence[Estimate], adjusted: Sequence[Estimate]) -> list[str]:
    """Return the labels of the terms whose direction or size depends on whether sites have their own intercepts."""
    pairs = zip(pooled, adjusted, strict=True)
    return [
        before.label for before, after in pairs if _changes_direction(before, after) or _changes_size(before, after)
    ]


def _changes_direction(pooled: Estimate, adjusted: Estimate) -> bool:
    """Return whether the interval excludes 0 in one fit only, or on different sides, and not just narrowly."""
    sides_differ = (pooled.low > 0, pooled.high < 0) != (adjusted.low > 0, adjusted.high < 0)
    shift = abs(pooled.coefficient / pooled.error - adjusted.coefficient / adjusted.error)
    return sides_differ and shift > SMALL_SHIFT


def _changes_size(pooled: Estimate, adjusted: Estimate) -> bool:
    """Return whether the adjusted coefficient is outside the pooled interval, and differs by a large share."""
    is_outside = not pooled.low <= adjusted.coefficient <= pooled.high
    change = abs(adjusted.coefficient - pooled.coefficient)
    return is_outside and change > LARGE_CHANGE * abs(pooled.coefficient)


def methods_text(design: Design, errors: str, *, site_effects: bool) -> str:
    """Return sentences for a paper's methods: the family's method, then what is special in this regression.

    Args:
        design: The regression's design.
        errors: The kind of standard errors, such as "robust".
        site_effects: Whether each site had its own intercept.
    """
    formula = design.formula
    sentences = [design.family.method]
    if formula.strata:
        sentences.append(f"The model was also stratified by {' and '.join(map(_variable_label, formula.strata))}.")
    if formula.entry:
        sentences.append(f"Rows were at risk after {_variable_label(formula.entry)}.")
    if site_effects and not design.family.is_time_to_event:
        sentences.append("Each site had its own intercept.")
    for offset in formula.offsets:
        sentences.append(f"{_variable_label(offset)} was an offset.")
    for variable in formula.variables:
        if spline := formula.splines.get(variable.name):
            knots_text = ", ".join(f"{knot:g}" for knot in spline.knots)
            sentences.append(f"{_variable_label(variable)} was a restricted cubic spline with knots at {knots_text}.")
    if design.row_weights:
        sentences.append(f"Rows were weighted by {_variable_label(design.row_weights)}.")
    # `NOTES` has a sentence for each kind of standard errors except "model", the usual one.
    sentences.append(NOTES.get(f"{errors}_errors", ""))
    return " ".join(filter(None, sentences))


def paragraph(fit: Fit) -> str:
    """Return a regression in the words of a paper's results: its data, its notes, its method and its effects."""
    family = family_named(fit.family)
    opening = (
        f"A {family.title} regression for {fit.target} was fitted to {fit.rows} complete rows from {fit.sites} sites"
    )
    opening += f" with {fit.events} events." if fit.event else "."

    # The note "to_check" is added below, without the names of the sites.
    in_other_sentences = ("rows", "event", "to_check", "site_effects", "strata", "weights", f"{fit.errors}_errors")
    notes = [PAPER_NOTES[key].format(**values) for key, values in fit.note_values() if key not in in_other_sentences]
    if fit.to_check:
        notes.append(PAPER_NOTES["to_check"].format(columns=", ".join(map(fit.label, fit.to_check))))

    # The intercept is only reported if it is the whole model.
    reported = [estimate for estimate in fit.estimates if estimate.column or len(fit.estimates) == 1]
    effects = "; ".join(
        f"{estimate.label if estimate.column else 'Intercept'} {estimate.text}" for estimate in reported
    )
    sentences = (
        opening,
        *notes,
        fit.method or family.method,
        "Only masked sums over all sites were shared (Murmur, federated Newton's method).",
        f"{fit.effect.capitalize()}s with 95 % confidence intervals: {effects}.",
    )
    return " ".join(filter(None, sentences))


def per(unit: str) -> str:
    """Return what a coefficient refers to, as in "per year" or "per mmol/L"."""
    singular = unit.removesuffix("s") if unit in ("years", "months", "weeks", "days", "hours") else unit
    return f"per {singular}"


def _has_unit(factor: Factor) -> bool:
    """Return whether a factor's coefficient is per unit of its variable, which those of a spline are not."""
    return bool(factor.variable.column.unit) and not factor.spline


def _factor_label(factor: Factor) -> str:
    """Return a factor's name for readers, as in "Sex: Male" or "Age, per year"."""
    column = factor.variable.column
    name = _variable_label(factor.variable)
    if factor.category:
        return f"{name}: {column.labels.get(factor.category, factor.category)}"
    return f"{without_unit(name, column.unit)}, {per(column.unit)}" if _has_unit(factor) else name + factor.suffix


def _variable_label(variable: Variable) -> str:
    return variable.column.label or variable.name


def _capped_exp(value: float) -> float:
    """Return the exponential, capped so that it does not overflow."""
    return math.exp(min(value, 700.0))
