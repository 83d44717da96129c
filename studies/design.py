"""A formula such as `ill ~ age * sex` as columns of numbers, the same at every site.

Only the study's dictionary is used, never a site's values: numbers are scaled by their range, and the first category is
the reference.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import date
from itertools import product
from typing import NamedTuple

import numpy as np
import torch

from murmur.protocol.errors import OperatorError
from murmur.tables.columns import Column
from murmur.tables.study import Study
from murmur.tables.values import Value

from .families import Family
from .formulas.expressions import Array as Array
from .formulas.expressions import Columns, Variable, number, variable
from .formulas.formula import MOST_TERMS, Effect, Formula, parse_formula
from .likelihood import Sample
from .result import modelled_event

# N = rows, P = terms


class Factor(NamedTuple):
    """A number, the indicator of a category, or one of a spline's pieces, of which the first is the number itself."""

    variable: Variable
    category: str = ""
    piece: int = 0
    knots: tuple[float, ...] = ()

    @property
    def suffix(self) -> str:
        return f": {self.category}" if self.category else f" (spline {self.piece + 1})" if self.knots else ""

    def of(self, values: Array) -> Array:
        """Splines are restricted cubic ones: Harrell 2015, "Regression Modeling Strategies", section 2.4.5."""
        if self.category:
            return np.where(np.isnan(values), np.nan, values == self.variable.column.categories.index(self.category))
        if not self.piece:
            return values
        knot, before, last = self.knots[self.piece - 1], *self.knots[-2:]
        own, second, third = (np.maximum(values - at, 0) ** 3 for at in (knot, before, last))
        tail = (second * (last - knot) - third * (before - knot)) / (last - before)
        return (own - tail) / (last - self.knots[0]) ** 2


@dataclass(frozen=True, slots=True)
class Term:
    """One column of the design: (product of the factors - centre) / width. The constant has no factors."""

    factors: tuple[Factor, ...] = ()
    centre: float = 0.0
    width: float = 1.0

    @property
    def column(self) -> str:
        """The name of its variable or interaction."""
        return ":".join(one.variable.name for one in self.factors)

    @property
    def name(self) -> str:
        return " × ".join(one.variable.name + one.suffix for one in self.factors) or "constant"

    @property
    def categorical(self) -> bool:
        return all(one.category for one in self.factors)

    def of(self, columns: Columns, rows: int) -> Array:
        """(N,), with NaN for what is missing."""
        factors = (one.of(one.variable.values(columns)) for one in self.factors)
        return (math.prod(factors, start=np.ones(rows)) - self.centre) / self.width


@dataclass(frozen=True, slots=True)
class Design:
    """terms: the constant first, also if the formula has none. row_weights: the variable that weights rows.

    unused: the categories that have no term and are not the reference, by variable.
    """

    family: Family
    formula: Formula
    outcome: Term
    terms: tuple[Term, ...]
    row_weights: Variable | None = None
    unused: Mapping[str, Sequence[str]] = field(default_factory=dict[str, Sequence[str]])

    @property
    def variables(self) -> tuple[Variable, ...]:
        """All that a complete row has."""
        return tuple(filter(None, (self.row_weights, *self.formula.everything)))

    @property
    def columns(self) -> tuple[str, ...]:
        """The study's columns in it."""
        return tuple(dict.fromkeys(name for one in self.variables for name in one.columns))

    @property
    def binary(self) -> bool:
        return self.outcome.categorical

    @property
    def references(self) -> dict[str, str]:
        """The reference category of each variable that has one."""
        coded = [(term.column, one) for term in self.terms for one in term.factors if one.category]
        firsts = ((effect, one._replace(category=_categories(one.variable, self.unused)[0])) for effect, one in coded)
        return {one.variable.name: one.category for effect, one in firsts if (effect, one) not in coded}

    def without(self, unused: Mapping[str, Sequence[str]]) -> Design:
        """The design without these categories."""
        return replace(self, terms=_terms(self.formula, unused), unused=unused)

    def inputs(self, columns: Columns, rows: int) -> Array:
        """(N, P), with NaN for what is missing. columns: as `encoded` gives them."""
        return np.stack([term.of(columns, rows) for term in self.terms], axis=1)

    @property
    def baseline(self) -> str:
        """Without a constant, the column whose categories take its place, so that they are no comparisons."""
        columns = (term.column for term in self.terms[1:] if term.categorical and not self.formula.constant)
        return next(columns, "")

    def offset(self, columns: Columns, rows: int) -> Array:
        """(N,), on the scale of the scaled outcome."""
        return sum((one.values(columns) for one in self.formula.offsets), np.zeros(rows)) / self.outcome.width

    def sample(self, columns: Columns, people: Array, kept: Array) -> Sample:
        """The rows of an (N,) mask, all of them complete."""
        columns = {name: columns[name][kept] for name in self.columns}
        rows = int(kept.sum())
        formula = self.formula
        optional = ((self.row_weights, 1.0), (formula.time, 0.0), (formula.entry, -np.inf))
        parts = [self.inputs(columns, rows), self.outcome.of(columns, rows), self.offset(columns, rows)]
        parts += [one.values(columns) if one else np.full(rows, default) for one, default in optional]
        return Sample(*map(torch.from_numpy, (*parts, people[kept])))


def parse(text: str, study: Study, family: Family, row_weights: str = "") -> Design:
    """The design of a formula. study: a run's dictionary, as `plan` makes it. Raises OperatorError."""
    formula = parse_formula(text, study)
    outcome = formula.outcome
    categories = formula.outcome.column.categories
    if len(categories) > 2:
        raise OperatorError(f"{outcome.name} has {len(categories)} categories: an outcome is a number or has two")
    rates = categories and formula.offsets and family.rates  # of events for the time of the offset
    if (family.binary != bool(categories) and not rates) or (formula.time and not family.timed):
        remedy = "use --family risk-ratio, or an offset" if categories and family.rates else "omit --family"
        raise OperatorError(f"a {family.title} regression doesn't suit the outcome {outcome.name}: {remedy}")
    if categories:
        explained = Term((Factor(outcome, categories[-1] if outcome.derived else modelled_event(study, outcome.name)),))
    else:
        factors = (Factor(number(outcome)),)
        explained = _term(factors, centred=formula.constant) if family.gaussian else Term(factors)
    if family.timed and not (formula.constant and formula.effects):
        raise OperatorError("a Cox regression has no constant to fit or to remove: list its terms with +")
    if family.timed and not formula.time:
        formula = replace(formula, time=_time(study, formula))
    if not formula.constant and not formula.effects:
        raise OperatorError(f"{text!r} has nothing to estimate: add a term")
    weights = number(variable(row_weights, study)) if row_weights else None
    return Design(family, formula, explained, _terms(formula, {}), weights)


def formula_columns(text: str, study: Study) -> tuple[str, list[str]]:
    """The outcome and the other columns of a formula for curves, trees or a network. Raises OperatorError."""
    formula = parse_formula(text, study)
    names = [one.name for one in formula.variables]
    plain = all(len(effect) == 1 for effect in formula.effects) and len(formula.everything) == len(names) + 1
    if not plain or formula.knots or any(one.derived for one in formula.everything):
        raise OperatorError("curves, trees and networks find shapes themselves: list columns with + between them")
    _terms(formula, {})
    return formula.outcome.name, names


def encoded(column: Column, values: Sequence[Value]) -> Array:
    """(N,) numbers: categories by their number in the study, dates by their day, NaN for what is missing."""
    if column.type == "date":
        values = [None if value is None else date.fromisoformat(str(value)).toordinal() for value in values]
    if column.categories:
        places = {category: float(at) for at, category in enumerate(column.categories)}
        return np.array([np.nan if value is None else places[str(value)] for value in values], np.float64)
    return np.array([np.nan if value is None else float(value) for value in values], np.float64)


def scaled(column: Column, encoded: Array) -> Array:
    """A column by itself: numbers from -1 to 1 by their range, categories as they are."""
    if column.categories:
        return encoded
    assert column.range, "only numbers with a range are scaled"
    low, high = column.range
    return (encoded - (low + high) / 2) / ((high - low) / 2)


def _time(study: Study, formula: Formula) -> Variable:
    if not study.time:
        raise OperatorError(f"{study.name} has no time column: set time = … in study.toml, or use --time")
    time = variable(study.time, study)
    if time.column.type not in ("number", "whole") or time in formula.variables:
        raise OperatorError(f"{study.time} has to be a number that is not among the terms")
    return time


def _categories(one: Variable, unused: Mapping[str, Sequence[str]]) -> list[str]:
    """Those that are used, the reference first."""
    used = [code for code in one.column.categories if code not in unused.get(one.name, ())]
    return sorted(used, key=lambda code: code != one.reference)


def _terms(formula: Formula, unused: Mapping[str, Sequence[str]]) -> tuple[Term, ...]:
    """As in R, a variable has no reference category in an effect whose other variables are not an effect themselves."""
    terms = [Term()]
    present = [set[Variable]()] * formula.constant

    def factors(one: Variable, effect: Effect) -> list[Factor]:
        if one.column.categories:
            return [Factor(one, code) for code in _categories(one, unused)[{*effect} - {one} in present :]]
        knots = tuple(formula.knots.get(one.name, ()))
        return [Factor(one, "", piece, knots) for piece in range(max(1, len(knots) - 1))]

    for effect in formula.effects:
        choices = [factors(one, effect) for one in effect]
        if len(terms) + math.prod(map(len, choices)) > MOST_TERMS:
            raise OperatorError(f"a formula can have {MOST_TERMS} terms, counting each category: leave out some")
        terms += [_term(chosen[::-1], centred=formula.constant) for chosen in product(*choices[::-1])]
        present += [{*effect}, set()] if len(effect) == 1 and terms[-1].categorical else [{*effect}]
    return tuple(terms)


def _term(factors: tuple[Factor, ...], *, centred: bool) -> Term:
    ends = [1.0]
    for one in (factor for factor in factors if not factor.category):
        if not (span := number(one.variable).column.range):
            raise OperatorError(
                f"{one.variable.name} has no range in the study, which sites need for scaling: add range = [low, high]"
            )
        ends = [end * other for end in ends for other in one.of(np.array(span)).tolist()]
    if len(ends) == 2 and len(factors) == 1 and centred and not (factors[0].variable.derived or factors[0].piece):
        return Term(factors, (ends[0] + ends[1]) / 2, (ends[1] - ends[0]) / 2)
    return Term(factors, width=max(map(abs, ends)) or 1.0)  # a derived range can be far wider than the values
