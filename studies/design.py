"""A formula such as `ill ~ age + sex` as columns of numbers, the same at every site.

Only the study's dictionary is used, never a site's values: numbers are scaled by their range, and the first category is
the reference.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import date
from typing import Any

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.tables.columns import Column
from murmur.tables.study import Study
from murmur.tables.values import Value

from .families import Family
from .result import modelled_event

# N = rows, P = terms

Array = np.ndarray[Any, Any]


@dataclass(frozen=True, slots=True)
class Term:
    """One column of the design: (value - centre) / width, or 1 where the value is this category.

    level: the category's number in the study.
    """

    column: str
    category: str = ""
    level: int = 0
    centre: float = 0.0
    width: float = 1.0
    unit: str = ""

    @property
    def name(self) -> str:
        return f"{self.column}: {self.category}" if self.category else self.column or "constant"


@dataclass(frozen=True, slots=True)
class Design:
    """terms: the constant first. time: the column with the time until the outcome, for Cox regression.

    unused: the categories that have no term and are not the reference, by column.
    """

    family: Family
    outcome: Term
    terms: tuple[Term, ...]
    time: str = ""
    unused: Mapping[str, Sequence[str]] = field(default_factory=dict[str, Sequence[str]])

    @property
    def columns(self) -> tuple[str, ...]:
        """The study's columns in it, the outcome last."""
        named = [*(t.column for t in self.terms), self.time, self.outcome.column]
        return tuple(dict.fromkeys(name for name in named if name))

    def references(self, study: Study) -> dict[str, str]:
        """The reference category of each column that has categories: its first used one."""
        names = dict.fromkeys(term.column for term in self.terms if term.category)
        return {n: next(c for c in study.columns[n].categories if c not in self.unused.get(n, ())) for n in names}

    def without(self, unused: Mapping[str, Sequence[str]], study: Study) -> Design:
        """The design without these categories."""
        references = replace(self, unused=unused).references(study)
        kept = (t for t in self.terms if t.category not in (references.get(t.column), *unused.get(t.column, ())))
        return replace(self, terms=tuple(kept), unused=unused)

    def inputs(self, columns: Mapping[str, Array], rows: int) -> Array:
        """(N, P), with NaN for what is missing. columns: as `encoded` gives them."""
        return np.stack([_scaled(t, columns[t.column]) if t.column else np.ones(rows) for t in self.terms], axis=1)

    def rows(self, columns: Mapping[str, Array]) -> tuple[Array, Array]:
        """(N, P) inputs and (N,) outcomes, with NaN for what is missing."""
        outcome = _scaled(self.outcome, columns[self.outcome.column])
        return self.inputs(columns, len(outcome)), outcome


def parse(formula: str, study: Study, family: Family) -> Design:
    """The design of a formula. study: a run's dictionary, as `plan` makes it. Raises OperatorError."""
    outcome, names = formula_columns(formula, study)
    column = study.columns[outcome]
    if family.binary != bool(column.categories):
        raise OperatorError(f"a {family.title} regression doesn't suit the outcome {outcome}: omit --family")
    if family.binary:
        event = modelled_event(study, outcome)
        explained = Term(outcome, event, column.categories.index(event))
    else:
        explained = _terms(outcome, column)[0] if family.gaussian else Term(outcome)
    terms = (Term(""), *(term for name in names for term in _terms(name, study.columns[name])))
    return Design(family, explained, terms, _time(study, names) if family.timed else "")


def formula_columns(formula: str, study: Study) -> tuple[str, list[str]]:
    """The outcome of a formula, and the columns that explain it. Raises OperatorError."""
    left, tilde, right = formula.partition("~")
    outcome, names = left.strip(), [part.strip() for part in right.split("+")]
    if not tilde or not outcome or not all(names):
        raise OperatorError(f"{formula!r} is not a formula: write it as in 'ill ~ age + sex'")
    for name in (outcome, *names):
        if name not in study.columns:
            why = "only + can be between columns" if re.search(r"\W", name) else "there is no such column"
            raise OperatorError(f"{name!r}: {why}; {study.name} has {', '.join(study.columns)}")
        if name == study.person:
            raise OperatorError(f"{name} identifies people, so no formula may use it")
    if len({outcome, *names}) <= len(names):
        raise OperatorError(f"{formula!r} names a column twice")
    if len(categories := study.columns[outcome].categories) > 2:
        raise OperatorError(f"{outcome} has {len(categories)} categories: an outcome is a number or has two")
    for name in names:
        _terms(name, study.columns[name])
    return outcome, names


def _time(study: Study, names: list[str]) -> str:
    if not study.time:
        raise OperatorError(f"{study.name} has no time column: set time = … in study.toml, or use --time")
    if study.columns[study.time].type not in ("number", "whole") or study.time in names:
        raise OperatorError(f"{study.time} has to be a number that is not among the terms")
    return study.time


def _terms(name: str, column: Column) -> list[Term]:
    if column.categories:
        return [Term(name, category, level) for level, category in enumerate(column.categories) if level]
    if column.type not in ("number", "whole"):
        raise OperatorError(f"{name} is a {column.type}: a formula can only have numbers and categories")
    if not column.range:
        raise OperatorError(f"{name} has no range in the study, which sites need for scaling: add range = [low, high]")
    low, high = column.range
    return [Term(name, centre=(low + high) / 2, width=(high - low) / 2, unit=column.unit)]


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
    return encoded if column.categories else _scaled(_terms("", column)[0], encoded)


def _scaled(term: Term, encoded: Array) -> Array:
    if term.category:
        return np.where(np.isnan(encoded), np.nan, encoded == term.level)
    return (encoded - term.centre) / term.width
