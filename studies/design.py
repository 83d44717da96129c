"""A formula such as `ill ~ age + sex` as columns of numbers, the same at every site.

Only the study's dictionary is used, never a site's values: numbers are scaled by their range, and the first category is
the reference.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.tables.columns import Column
from murmur.tables.study import Study
from murmur.tables.values import Value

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
    """terms: the constant first. time: the column with the time until the outcome, for Cox regression."""

    outcome: Term
    terms: tuple[Term, ...]
    binary: bool
    time: str = ""

    @property
    def columns(self) -> tuple[str, ...]:
        """The study's columns in it, the outcome last."""
        named = [*(t.column for t in self.terms), self.time, self.outcome.column]
        return tuple(dict.fromkeys(name for name in named if name))

    def by_column(self, counts: Sequence[float]) -> dict[str, int]:
        """(P + 1,) counts of the terms and the outcome, by the study's columns."""
        return {term.column: int(n) for term, n in zip((*self.terms, self.outcome), counts, strict=True) if term.column}

    def inputs(self, columns: Mapping[str, Array], rows: int) -> Array:
        """(N, P), with NaN for what is missing. columns: as `encoded` gives them."""
        return np.stack([_scaled(t, columns[t.column]) if t.column else np.ones(rows) for t in self.terms], axis=1)

    def rows(self, columns: Mapping[str, Array]) -> tuple[Array, Array]:
        """(N, P) inputs and (N,) outcomes, with NaN for what is missing."""
        outcome = _scaled(self.outcome, columns[self.outcome.column])
        return self.inputs(columns, len(outcome)), outcome


def parse(formula: str, study: Study, family: str = "") -> Design:
    """The design of a formula. family: with poisson, the outcome is a count and is not scaled. Raises OperatorError."""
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
    terms = (Term(""), *(term for name in names for term in _terms(name, study.columns[name])))
    explained = study.columns[outcome]
    binary = len(explained.categories) == 2
    if explained.categories and not binary:
        raise OperatorError(f"{outcome} has {len(explained.categories)} categories: an outcome is a number or has two")
    if family == "poisson":
        return Design(Term(outcome), terms, binary)
    if family == "cox":
        return Design(_terms(outcome, explained)[0], terms, binary, time=_time(study, names))
    return Design(_terms(outcome, explained)[0], terms, binary)


def _time(study: Study, names: list[str]) -> str:
    if not study.time:
        raise OperatorError(f"{study.name} has no time column: set time = …, above [columns] in study.toml")
    if study.columns[study.time].type not in ("number", "whole") or study.time in names:
        raise OperatorError(f"{study.time} has to be a number that is not among the terms")
    return study.time


def _terms(name: str, column: Column) -> list[Term]:
    if column.categories:
        return [Term(name, category, level) for level, category in enumerate(column.categories) if level]
    if column.type not in ("number", "whole"):
        raise OperatorError(f"{name} is a {column.type}: a formula can only have numbers and categories")
    if not column.range:
        raise OperatorError(f"{name} has no range in the study: sites need it to scale their values")
    low, high = column.range
    return [Term(name, centre=(low + high) / 2, width=(high - low) / 2, unit=column.unit)]


def encoded(column: Column, values: Sequence[Value]) -> Array:
    """(N,) numbers: categories by their number in the study, NaN for what is missing."""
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
