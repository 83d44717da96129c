"""A fitted regression in the study's own units: coefficients, errors, intervals, p-values and ratios."""

from __future__ import annotations

import math
from functools import partial

import numpy as np

from murmur.protocol.study_results import NOTES, Estimate, Fit
from murmur.tables.study import Study

from .design import Array, Design, Term
from .families import family_named

LEVEL = 0.95


def estimates(design: Design, study: Study, weights: Array, covariance: Array, freedom: int) -> list[Estimate]:
    """The terms in the dictionary's units.

    weights (P,), covariance (P, P): for scaled columns. freedom: the residual degrees of freedom.
    """
    from scipy import special  # scipy.stats takes a second to import

    back, gaussian = _unscaled(design), design.family.gaussian
    weights, errors = back @ weights, np.sqrt(np.diag(back @ covariance @ back.T))
    cdf, quantile = special.ndtr, special.ndtri
    if gaussian:
        weights, errors = weights * design.outcome.width, errors * design.outcome.width
        weights[0] += design.outcome.centre
        cdf, quantile = partial(special.stdtr, freedom), partial(special.stdtrit, freedom)
    reach, terms = float(quantile((1 + LEVEL) / 2)), list[Estimate]()
    for term, weight, error in zip(design.terms, weights.tolist(), errors.tolist(), strict=True):
        low, high = weight - reach * error, weight + reach * error
        has_ratio = not gaussian and bool(term.column)
        ratio, ratio_low, ratio_high = map(_exp, (weight, low, high)) if has_ratio else (None, None, None)
        terms.append(
            Estimate(
                term=term.name,
                column=term.column,
                label=_label(term, study),
                unit=term.unit,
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
    return terms[1:] if design.family.timed else terms


def paragraph(fit: Fit) -> str:
    """A regression in the words of a paper's results section."""
    family = family_named(fit.family)
    effects = "; ".join(f"{one.label} {one.text}" for one in fit.estimates if one.column)
    sentences = (
        f"A {family.title} regression for {fit.target} was fitted to {fit.rows} complete rows from {fit.sites} sites"
        + (f" with {fit.events} events." if fit.event else "."),
        *(NOTES[key].format(**values) for key, values in fit.note_values() if key not in ("rows", "event", "to_check")),
        NOTES["to_check"].format(columns=", ".join(map(fit.label, fit.to_check))) if fit.to_check else "",
        family.method,
        "Only masked sums over all sites were shared (Murmur, federated Newton's method).",
        f"{family.effect.capitalize()}s with 95 % confidence intervals: {effects}.",
    )
    return " ".join(filter(None, sentences))


def per(unit: str) -> str:
    """What a coefficient is for: one of the unit."""
    return f"per {unit.removesuffix('s') if unit in ('years', 'months', 'weeks', 'days', 'hours') else unit}"


def _label(term: Term, study: Study) -> str:
    if not term.column:
        return term.name
    column = study.columns[term.column]
    name = column.label or term.column
    if term.category:
        return f"{name}: {column.labels.get(term.category, term.category)}"
    return f"{name}, {per(term.unit)}" if term.unit else name


def _exp(value: float) -> float:
    return math.exp(min(value, 700.0))


def _unscaled(design: Design) -> Array:
    """(P, P): weights of the dictionary's own units from those of scaled columns."""
    back = np.diag([1 / term.width for term in design.terms])
    back[0, 1:] = [-term.centre / term.width for term in design.terms[1:]]
    return back
