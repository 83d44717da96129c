"""A formula such as `ill ~ age * sex` as columns of numbers, the same at every site.

Only the study's dictionary is used, never a site's values: numbers are scaled by their range, and the first category is
the reference.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import date
from itertools import product
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.tables.columns import Column
from murmur.tables.study import Study
from murmur.tables.values import Value

from .families import Family
from .formulas.expressions import parse_variable
from .formulas.formula import MOST_TERMS, Effect, Formula, parse_formula
from .formulas.merged import Merged, with_merged
from .formulas.splines import Spline
from .formulas.variables import Array as Array
from .formulas.variables import Columns, Variable, indicator_as_condition, require_number
from .likelihood import Sample
from .result import modelled_event

# N = rows, P = terms


class Factor(NamedTuple):
    """One multiplicand of a term: a number, the indicator of a category, or one piece of a spline.

    Attributes:
        variable: The variable that it is computed from.
        category: The category that it indicates; empty for a number.
        piece: Its position among a spline's basis functions.
        spline: The variable's spline, if it has one.
    """

    variable: Variable
    category: str = ""
    piece: int = 0
    spline: Spline | None = None

    @property
    def suffix(self) -> str:
        """The text after the variable's name in the name of a term."""
        if self.category:
            return f": {self.category}"
        if self.spline:
            return f" (spline {self.piece + 1})"
        return ""

    def transform(self, values: Array) -> Array:
        """Return the factor's (N,) values from those of its variable. Missing values stay NaN."""
        if self.category:
            index = self.variable.column.categories.index(self.category)
            return np.where(np.isnan(values), np.nan, values == index)
        return self.spline.values(self.piece, values) if self.spline else values

    @property
    def is_curved(self) -> bool:
        """Whether it is a piece of a spline other than the number itself."""
        return self.spline is not None and not self.spline.is_line(self.piece)


@dataclass(frozen=True, slots=True)
class Term:
    """One column of the design matrix: (product of the factors - centre) / width. The intercept has no factors."""

    factors: tuple[Factor, ...] = ()
    centre: float = 0.0
    width: float = 1.0

    @property
    def column(self) -> str:
        """The name of its variable or interaction, as in "age:sex"; empty for the intercept."""
        return ":".join(factor.variable.name for factor in self.factors)

    @property
    def name(self) -> str:
        """Its name in results, as in "age × sex: male"."""
        return " × ".join(factor.variable.name + factor.suffix for factor in self.factors) or "constant"

    @property
    def categorical(self) -> bool:
        """Whether all its factors are indicators of categories, so that it is 0 or 1."""
        return all(factor.category for factor in self.factors)

    def scaled_values(self, columns: Columns, rows: int) -> Array:
        """Return the term's (N,) scaled values for a table with this number of rows. Missing values are NaN."""
        factor_values = (factor.transform(factor.variable.values(columns)) for factor in self.factors)
        return (math.prod(factor_values, start=np.ones(rows)) - self.centre) / self.width


@dataclass(frozen=True, slots=True)
class Design:
    """Everything that a site needs to turn its table into the numbers of a regression.

    Attributes:
        family: The family of regression.
        formula: The parsed formula.
        outcome: The outcome as a term: the indicator of the event, or a number. Only a linear regression scales it.
        terms: The columns of the design matrix. The intercept comes first, even if the formula has none.
        row_weights: The variable that weights the rows, if there is one.
        unused: The categories that have no term and are not the reference, by variable.
    """

    family: Family
    formula: Formula
    outcome: Term
    terms: tuple[Term, ...]
    row_weights: Variable | None = None
    unused: Mapping[str, Sequence[str]] = field(default_factory=dict[str, Sequence[str]])

    @property
    def variables(self) -> tuple[Variable, ...]:
        """All variables that a complete row has."""
        return tuple(filter(None, (self.row_weights, *self.formula.all_variables)))

    @property
    def columns(self) -> tuple[str, ...]:
        """The study's columns that these variables need, each once."""
        return tuple(dict.fromkeys(name for variable in self.variables for name in variable.columns))

    @property
    def binary(self) -> bool:
        """Whether the outcome has two categories."""
        return self.outcome.categorical

    @property
    def has_risk_differences(self) -> bool:
        """Whether it is a linear regression of an outcome with two categories."""
        return self.binary and self.family.gaussian

    @property
    def references(self) -> dict[str, str]:
        """The reference category by variable. A variable has one if an effect has no term for its first category."""
        indicators = [(term.column, factor) for term in self.terms for factor in term.factors if factor.category]
        references: dict[str, str] = {}
        for effect_name, factor in indicators:
            first_category = _used_categories(factor.variable, self.unused)[0]
            if (effect_name, factor._replace(category=first_category)) not in indicators:
                references[factor.variable.name] = first_category
        return references

    def without(self, unused: Mapping[str, Sequence[str]]) -> Design:
        """Return the design without these categories, which are listed by variable."""
        return replace(self, terms=_build_terms(self.formula, unused), unused=unused)

    def with_merged(self, merged: Merged) -> Design:
        """Return the design with one category for each of these groups. A variable with only one left has no term."""
        formula = with_merged(self.formula, merged)
        return replace(self, formula=formula, terms=_build_terms(formula, self.unused))

    def inputs(self, columns: Columns, rows: int) -> Array:
        """Return the (N, P) design matrix for encoded columns with this number of rows. Missing values are NaN."""
        return np.stack([term.scaled_values(columns, rows) for term in self.terms], axis=1)

    @property
    def baseline(self) -> str:
        """The name of the effect whose categories replace a removed intercept, or empty if there is none.

        Each of its categories has a term, so their coefficients are levels of the outcome and not comparisons.
        """
        if self.formula.has_intercept:
            return ""
        return next((term.column for term in self.terms[1:] if term.categorical), "")

    def offset(self, columns: Columns, rows: int) -> Array:
        """Return the (N,) sum of the formula's offsets, on the scale of the scaled outcome."""
        total = sum((offset.values(columns) for offset in self.formula.offsets), np.zeros(rows))
        return total / self.outcome.width

    def strata(self, columns: Columns, rows: int) -> Array:
        """Return the (N,) number of each row's stratum within its site. Without strata, all are 0."""
        if not self.formula.strata:
            return np.zeros(rows, np.int64)
        levels = [variable.values(columns) for variable in self.formula.strata]
        _, stratum_N = np.unique(np.nan_to_num(levels, nan=-1), axis=1, return_inverse=True)
        return stratum_N.reshape(rows)

    def sample(self, columns: Columns, people: Array, complete_rows: Array) -> Sample:
        """Return the tensors from which a site computes its likelihood.

        Args:
            columns: The site's encoded columns.
            people: (N,) the number of each row's person.
            complete_rows: The (N,) mask of the rows to use. They must have a value in every variable.
        """
        columns = {name: columns[name][complete_rows] for name in self.columns}
        rows = int(complete_rows.sum())

        def values_or(default: float, variable: Variable | None) -> Tensor:
            return torch.from_numpy(variable.values(columns) if variable else np.full(rows, default))

        return Sample(
            x=torch.from_numpy(self.inputs(columns, rows)),
            y=torch.from_numpy(self.outcome.scaled_values(columns, rows)),
            offset=torch.from_numpy(self.offset(columns, rows)),
            row_weight=values_or(default=1.0, variable=self.row_weights),
            time=values_or(default=0.0, variable=self.formula.time),
            entry=values_or(-np.inf, self.formula.entry),
            people=torch.from_numpy(people[complete_rows]),
            stratum=torch.from_numpy(self.strata(columns, rows)) if self.formula.strata else None,
        )


def parse_design(text: str, study: Study, family: Family, row_weights: str = "") -> Design:
    """Return the design of a regression.

    Args:
        text: The formula.
        study: A run's dictionary, as `plan` makes it. It says which category is the event, and names the time for a
            Cox regression whose formula has no `Surv`.
        family: The family of regression.
        row_weights: The column or expression that weights the rows, or empty.

    Raises:
        OperatorError: The formula is invalid, has nothing to estimate, or does not suit the family.
    """
    formula = parse_formula(text, study)
    if family.binary:
        formula = replace(formula, outcome=indicator_as_condition(formula.outcome))
    _check_outcome(formula, family)
    outcome = _outcome_term(formula, study, family)

    if family.is_time_to_event and not (formula.has_intercept and formula.effects):
        raise OperatorError("a Cox regression has no constant to fit or to remove: list its terms with +")
    if formula.strata and not family.is_time_to_event:
        raise OperatorError(f"strata() is for Cox regressions: add {formula.strata[0].name} as a term instead")
    if family.is_time_to_event and not formula.time:
        formula = replace(formula, time=_study_time(study, formula))
    if not formula.has_intercept and not formula.effects:
        raise OperatorError(f"{text!r} has nothing to estimate: add a term")

    weights = require_number(parse_variable(row_weights, study)) if row_weights else None
    return Design(family, formula, outcome, _build_terms(formula, {}), weights)


def formula_columns(text: str, study: Study) -> tuple[str, list[str]]:
    """Return the names of the outcome and of the predictors in a formula for curves, trees or a network.

    Raises:
        OperatorError: The formula is more than a sum of columns, has too many terms, or has a number without a range.
    """
    formula = parse_formula(text, study)
    predictors = [variable.name for variable in formula.variables]

    has_only_main_effects = all(len(effect) == 1 for effect in formula.effects)
    has_offset_or_time = len(formula.all_variables) != len(predictors) + 1
    has_derived = any(variable.derived for variable in formula.all_variables)
    if not has_only_main_effects or has_offset_or_time or formula.splines or has_derived:
        raise OperatorError("curves, trees and networks find shapes themselves: list columns with + between them")

    _build_terms(formula, {})  # only for its checks
    return formula.outcome.name, predictors


def encode_column(column: Column, values: Sequence[Value]) -> Array:
    """Return a column's values as (N,) numbers.

    A category becomes its position in the dictionary, from 0, a date its ordinal day, and a missing value NaN.
    """
    if column.type == "date":
        values = [None if value is None else date.fromisoformat(str(value)).toordinal() for value in values]

    if column.categories:
        positions = {category: float(index) for index, category in enumerate(column.categories)}
        numbers = [np.nan if value is None else positions[str(value)] for value in values]
    else:
        numbers = [np.nan if value is None else float(value) for value in values]
    return np.array(numbers, np.float64)


def scale_column(column: Column, encoded: Array) -> Array:
    """Return a number's encoded values scaled so that its range is -1 to 1. Categories stay as they are."""
    if column.categories:
        return encoded
    assert column.range, "only numbers with a range are scaled"
    low, high = column.range
    return (encoded - (low + high) / 2) / ((high - low) / 2)


def _check_outcome(formula: Formula, family: Family) -> None:
    """Raise OperatorError unless the family can model the formula's left side."""
    outcome = formula.outcome
    categories = outcome.column.categories
    if len(categories) > 2:
        raise OperatorError(f"{outcome.name} has {len(categories)} categories: an outcome is a number or has two")

    # With the time at risk as an offset, a family for counts can also model the rate of a binary event.
    models_rate = categories and formula.offsets and family.rates
    models_risk = categories and family.gaussian
    has_wrong_type = family.binary != bool(categories) and not (models_rate or models_risk)
    has_unusable_time = formula.time and not family.is_time_to_event
    if has_wrong_type or has_unusable_time:
        remedy = "omit --family" if has_unusable_time else _remedy_for_outcome(outcome)
        raise OperatorError(f"a {family.title} regression doesn't suit the outcome {outcome.name}: {remedy}")


def _remedy_for_outcome(outcome: Variable) -> str:
    """Return what to write if the outcome is a number where the family needs two categories, or the reverse."""
    if not outcome.column.categories:
        return f"it is a number. Compare it, as in I({outcome.name} > 0), or omit --family for a linear regression"
    return "use --family risk-ratio, or an offset"


def _outcome_term(formula: Formula, study: Study, family: Family) -> Term:
    """Return the outcome as a term: the indicator of the event, or a number, which a linear regression scales."""
    outcome = formula.outcome
    if outcome.column.categories:
        event = outcome.column.categories[-1] if outcome.derived else modelled_event(study, outcome.name)
        return Term((Factor(outcome, event),))

    factors = (Factor(require_number(outcome)),)
    return _scaled_term(factors, has_intercept=formula.has_intercept) if family.gaussian else Term(factors)


def _study_time(study: Study, formula: Formula) -> Variable:
    """Return the dictionary's follow-up time for a formula that names none, or raise OperatorError."""
    if not study.time:
        raise OperatorError(f"{study.name} has no time column: set time = … in study.toml, or use --time")
    time = parse_variable(study.time, study)
    if time.column.type not in ("number", "whole") or time in formula.variables:
        raise OperatorError(f"{study.time} has to be a number that is not among the terms")
    return time


def _used_categories(variable: Variable, unused: Mapping[str, Sequence[str]]) -> list[str]:
    """Return a variable's categories without the unused ones, with the reference first."""
    used = [code for code in variable.column.categories if code not in unused.get(variable.name, ())]
    return sorted(used, key=lambda code: code != variable.reference)


def _build_terms(formula: Formula, unused: Mapping[str, Sequence[str]]) -> tuple[Term, ...]:
    """Return the columns of the design matrix: the intercept, then the terms of each effect.

    An effect has a term for each combination of its variables' categories and spline pieces. As in R, a variable's
    reference category is left out only if the model already has the effect without that variable. For a main effect,
    that is the intercept. So `sex` has one term, but in `age:sex` without `age`, each sex has its own slope.

    Raises:
        OperatorError: There are too many terms, or a number has no range.
    """
    terms = [Term()]
    earlier_effects: list[set[Variable]] = []  # the empty set stands for the intercept
    if formula.has_intercept:
        earlier_effects.append(set())

    def factors_of(variable: Variable, effect: Effect) -> list[Factor]:
        if variable.column.categories:
            categories = _used_categories(variable, unused)
            if set(effect) - {variable} in earlier_effects:
                categories = categories[1:]
            return [Factor(variable, category) for category in categories]

        if spline := formula.splines.get(variable.name):
            return [Factor(variable, piece=piece, spline=spline) for piece in range(spline.piece_count)]
        return [Factor(variable)]

    for effect in formula.effects:
        choices = [factors_of(variable, effect) for variable in effect]
        if len(terms) + math.prod(map(len, choices)) > MOST_TERMS:
            raise OperatorError(f"a formula can have {MOST_TERMS} terms, counting each category: leave out some")

        # Reversing twice makes the first variable vary fastest, as in R.
        for reversed_factors in product(*choices[::-1]):
            terms.append(_scaled_term(reversed_factors[::-1], has_intercept=formula.has_intercept))

        earlier_effects.append(set(effect))
        if len(effect) == 1 and terms[-1].categorical:
            earlier_effects.append(set())  # if the model has no intercept, these categories replace it
    return tuple(terms)


def _scaled_term(factors: tuple[Factor, ...], *, has_intercept: bool) -> Term:
    """Return the term for a product of factors, scaled by the dictionary's ranges to about -1 to 1.

    Only a single number as the study has it is also centred, and only if an intercept can absorb the shift. Derived
    numbers are not, because their range can be far wider than their values.

    Raises:
        OperatorError: A number has no range.
    """
    corners = [1.0]  # the product at each combination of the ends of the numbers' ranges
    for factor in factors:
        if factor.category:
            continue
        value_range = require_number(factor.variable).column.range
        if not value_range:
            raise OperatorError(
                f"{factor.variable.name} has no range in the study, which sites need for scaling: "
                "add range = [low, high]"
            )
        ends = factor.transform(np.array(value_range)).tolist()
        if factor.spline and factor.spline.has_r_basis:
            ends.append(1.0)  # these pieces peak between the knots, below 1
        corners = [corner * end for corner in corners for end in ends]

    is_single_number = len(corners) == 2 and len(factors) == 1
    if is_single_number and has_intercept and not (factors[0].variable.derived or factors[0].is_curved):
        low, high = corners
        return Term(factors, centre=(low + high) / 2, width=(high - low) / 2)
    return Term(factors, width=max(map(abs, corners)) or 1.0)
