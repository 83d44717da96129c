"""A variable of a formula: a column of the study, or values that sites compute from its columns."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce
from typing import Any

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import Node
from murmur.tables.columns import Column
from murmur.tables.units import find_conversion

from .wording import Words, among_categories

# N = rows

Array = np.ndarray[Any, Any]
Columns = Mapping[str, Array]  # (N,) numbers by column; categories are numbered from 0, and missing values are NaN

CONDITION = Column(type="yes/no")


@dataclass(frozen=True, slots=True)
class Variable:
    """A column of the study, or values that are computed from its columns.

    Attributes:
        name: The column's name, or the expression as it was written.
        column: Its type, categories, range and label.
        columns: The study's columns that it needs. A constant needs none.
        compute: Computes its values from these columns. `values` calls it.
        words: What it is, in the dictionary's labels.
        stays_in_range: Whether all values are within the range. If x can be 0, the range of log(x) is only typical.
        inner: The intermediate variables of a computed number, which disclosure control also checks.
        reference: The reference category. If it is empty, the first category is the reference.
        reference_is_position: Whether R reads the reference as a position, which depends on the levels that have rows.
        misreading: Why a new question can't use it: R reads its text differently. It is empty if R agrees. Stored
            models keep the meaning that they were fitted with, so the variable can still be computed.
        listed: The variables that it looks up in a list with `in`. Their missing values don't make it missing.
        is_indicator: Whether it is a number that is 1 if a condition holds, and otherwise 0.
    """

    name: str
    column: Column = field(compare=False)
    columns: tuple[str, ...]
    compute: Callable[[Columns], Any] = field(compare=False, repr=False)
    words: Words = field(compare=False, repr=False)
    stays_in_range: bool = True
    inner: tuple[Variable, ...] = field(default=(), compare=False, repr=False)
    reference: str = ""
    reference_is_position: bool = field(default=False, compare=False, repr=False)
    misreading: str = field(default="", compare=False, repr=False)
    listed: tuple[Variable, ...] = field(default=(), compare=False, repr=False)
    is_indicator: bool = field(default=False, compare=False, repr=False)

    @property
    def derived(self) -> bool:
        """Whether it is computed, rather than a column of the study as it is."""
        return self.columns != (self.name,)

    @property
    def value_words(self) -> Words:
        """Its words where its value is used. Those of a column of yes and no are a condition, as in "Fever = yes"."""
        if self.column.categories == CONDITION.categories:
            return among_categories(self.words, self.column, ["yes"])
        return self.words

    def values(self, columns: Columns) -> Array:
        """Return the (N,) values, encoded like the columns. An undefined value, such as log(0), is missing (NaN)."""
        with np.errstate(all="ignore"):
            values = np.asarray(self.compute(columns), np.float64)
        return np.where(np.isfinite(values), values, np.nan)


def derived_columns(variables: Iterable[Variable]) -> dict[str, dict[str, Any]]:
    """Return the definitions of the derived variables as JSON values, by name, for `Result.derived`.

    A variable whose label is the analyst's own also has its `meaning` in the dictionary's labels.
    """
    definitions: dict[str, dict[str, Any]] = {}
    for variable in variables:
        if not variable.derived:
            continue
        definitions[variable.name] = variable.column.model_dump(mode="json", exclude_defaults=True)
        if variable.column.label != variable.words.text:
            definitions[variable.name]["meaning"] = variable.words.text
    return definitions


def indicator_as_condition(variable: Variable) -> Variable:
    """Return a number such as ifelse(x, 1, 0) as the condition that it is 1. Other variables stay as they are."""
    if not variable.is_indicator:
        return variable
    return replace(variable, column=CONDITION.model_copy(update={"label": variable.column.label}))


def require_condition(variable: Variable) -> Variable:
    """Return the variable if it is a condition, which is 1 for yes and 0 for no. Otherwise raise OperatorError."""
    categories = variable.column.categories
    if categories != CONDITION.categories:
        example = f'== "{categories[0]}"' if categories else "> 0"
        raise OperatorError(f"{variable.name} is not a condition: compare it, as in {variable.name} {example}")
    return variable


def require_number(variable: Variable) -> Variable:
    """Return the variable if it is a number, or a condition, which counts as 0 or 1. Otherwise raise OperatorError."""
    column = variable.column
    if column.type not in ("number", "whole") and column.categories != CONDITION.categories:
        remedy = "use days(start, end)" if column.type == "date" else "compare it with =="
        raise OperatorError(f"{variable.name} is a {column.type}, not a number: {remedy}")
    return variable


def unit_mismatch(node: Node, left: Variable, right: Variable) -> str:
    """Return the refusal for comparing or subtracting numbers in units such as days and months, or an empty text."""
    left_unit = left.column.unit
    right_unit = right.column.unit
    conversion = find_conversion(right_unit, left_unit) if left_unit and right_unit else None
    if not conversion or conversion.is_identity:
        return ""

    converted = f"({right.name}) * {conversion.times:.10g}"
    if conversion.plus:
        converted = f"({converted} + {conversion.plus:.10g})"
    return f"{node.source}: {left.name} is in {left_unit}, and {right.name} in {right_unit}. Write {converted} instead"


def derive(
    node: Node,
    column: Column,
    function: Callable[..., Any],
    operands: Sequence[Variable],
    words: Words,
    *,
    keep_missing: bool = True,
) -> Variable:
    """Return the variable that applies a function to the values of other variables.

    Args:
        node: The expression, whose text becomes the variable's name.
        column: The type, categories and range of the result.
        function: Takes the (N,) values of each operand.
        operands: The variables that it is applied to.
        words: The result for readers, which also becomes its label.
        keep_missing: Whether the result is missing wherever an operand is. If False, the function decides.
    """

    def compute(columns: Columns) -> Array:
        values = [operand.values(columns) for operand in operands]
        any_missing = reduce(np.logical_or, map(np.isnan, values))
        return np.where(keep_missing & any_missing, np.nan, function(*values))

    needed_columns = tuple(dict.fromkeys(name for operand in operands for name in operand.columns))
    stays_in_range = bool(column.categories) or all(operand.stays_in_range for operand in operands)
    misreading = next((operand.misreading for operand in operands if operand.misreading), "")
    listed = tuple(variable for operand in operands for variable in operand.listed)
    labelled_column = column.model_copy(update={"label": words.text})
    return Variable(
        node.source,
        labelled_column,
        needed_columns,
        compute,
        words,
        stays_in_range,
        misreading=misreading,
        listed=listed,
    )


def constant(text: str, value: float, column: Column) -> Variable:
    """Return the variable that has one value in all rows."""
    return Variable(text, column, (), lambda _: value, Words(text))
