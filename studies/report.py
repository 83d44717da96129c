"""A fitted regression in the study's own units: coefficients, errors, intervals, p-values and ratios."""

from __future__ import annotations

import io
import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import numpy as np

from murmur.tables.export import write_rows
from murmur.tables.study import Study

from .design import Array, Design, Term

LEVEL = 0.95


@dataclass(frozen=True, kw_only=True, slots=True)
class Estimate:
    """One term, with 95 % confidence intervals. ratio: of odds, of rates or of hazards; none in linear regression.

    column: empty for the constant. label: for people, for example "Sex: Male" or "Age, per year".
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
        """What people compare: the ratio if there is one, else the coefficient, and the ends of its interval."""
        if self.ratio is None or self.ratio_low is None or self.ratio_high is None:
            return self.coefficient, self.low, self.high
        return self.ratio, self.ratio_low, self.ratio_high


@dataclass(frozen=True, kw_only=True, slots=True)
class Fit:
    """study: SHA-256 of the dictionary. rows: that were complete and used, of so many sites. events: in these rows.

    missing: rows in which each column is missing.
    """

    study: str
    formula: str
    family: str
    sites: int
    estimates: list[Estimate]
    rows: int
    missing: dict[str, int]
    deviance: float
    events: int | None = None
    kind: str = "regression"

    @classmethod
    def read(cls, values: Mapping[str, Any]) -> Fit:
        """From the result of a version."""
        given: dict[str, Any] = {**values, "estimates": [Estimate(**one) for one in values["estimates"]]}
        return cls(**given)

    def csv(self) -> str:
        text = io.StringIO()
        rows = [list(asdict(estimate).values()) for estimate in self.estimates]
        write_rows(text, [[*Estimate.__dataclass_fields__], *rows])
        return text.getvalue()


@dataclass(frozen=True, slots=True)
class Fitted:
    """What was fitted, to which dictionary, over how many sites."""

    formula: str
    family: str
    sha256: str
    sites: int


def report(design: Design, study: Study, about: Fitted, model: Mapping[str, Any]) -> Fit:
    """The result of `Regression` in the units of the dictionary.

    study: the columns in the formula. model: weights (P,), covariance (P, P) without the dispersion, deviance, rows,
    and missing (P + 1,): the rows that lack each term and the outcome.
    """
    from scipy import special  # scipy.stats takes a second to import

    family = about.family
    found: dict[str, Array] = {name: np.asarray(tensor, np.float64) for name, tensor in model.items()}
    rows, size = int(found["rows"]), len(design.terms)
    back, shift = _unscaled(design), np.zeros(size)
    covariance, deviance, spread = found["covariance"], float(found["deviance"]), 1.0
    cdf, quantile = special.ndtr, special.ndtri
    if family == "linear":
        spread, shift[0] = design.outcome.width, design.outcome.centre
        covariance = covariance * deviance / (rows - size)
        deviance *= spread**2
        cdf, quantile = partial(special.stdtr, rows - size), partial(special.stdtrit, rows - size)
    weights = spread * (back @ found["weights"]) + shift
    errors = spread * np.sqrt(np.diag(back @ covariance @ back.T))
    reach = float(quantile((1 + LEVEL) / 2))
    estimates: list[Estimate] = []
    for term, weight, error in zip(design.terms, weights.tolist(), errors.tolist(), strict=True):
        low, high = weight - reach * error, weight + reach * error
        has_ratio = family != "linear" and bool(term.column)
        ratio, ratio_low, ratio_high = map(_exp, (weight, low, high)) if has_ratio else (None, None, None)
        estimates.append(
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
    if design.time:
        del estimates[0]  # each site has a baseline of its own instead of a constant
    return Fit(
        study=about.sha256,
        formula=about.formula,
        family=family,
        sites=about.sites,
        estimates=estimates,
        rows=rows,
        missing=design.by_column(found["missing"].tolist()),
        deviance=deviance,
        events=int(found["events"]) if "events" in found else None,
    )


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
