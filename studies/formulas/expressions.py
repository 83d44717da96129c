"""Variables that sites derive from a study's columns. Their categories and ranges follow from the dictionary alone."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import date

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import COMPARISONS, Node, read
from murmur.tables.columns import Column
from murmur.tables.study import Study

from . import arithmetic, categories, wording
from .arguments import bind_arguments, list_entries, literal_number
from .intervals import cut
from .variables import CONDITION, Array, constant, derive, require_condition, require_number, unit_mismatch
from .variables import Variable as Variable
from .variables import derived_columns as derived_columns

_STRICT_IN = "strictly in"  # an operator like `in`, whose result is missing for a missing value
_NOT_VALUES = ("text", "list", "~", ":", "spline", "ns", "poly", "offset", "code", "label")
_COMPARE: dict[str, np.ufunc] = dict(
    zip(COMPARISONS, (np.equal, np.not_equal, np.less, np.less_equal, np.greater, np.greater_equal), strict=True)
)


def parse_variable(text: str, study: Study) -> Variable:
    """Return the variable for a column's name or an expression, or raise OperatorError."""
    node = Node("name", text) if text in study.columns else read(text)
    return variable_of(node, study)


def variable_of(node: Node, study: Study) -> Variable:
    """Return the variable for a parsed expression. Raise OperatorError if it is invalid or uses no column."""
    compiled = _compile(node, study)
    if not compiled.columns:
        raise OperatorError(f"{node.source} names no column of {study.name}")
    return compiled


def with_strict_lists(node: Node) -> Node:
    """Return the expression in which a missing value leaves `in` undecided, as it does a comparison."""
    kind = _STRICT_IN if node.kind == "in" else node.kind
    return replace(node, kind=kind, parts=tuple(map(with_strict_lists, node.parts)))


def _compile(node: Node, study: Study) -> Variable:
    """Turn a parsed expression into a variable, recursively, and check the types of its operands.

    Calls and operators are treated alike: both are an operation with operands. No data is read here. The variable
    carries a function that sites later apply to their columns.

    Raises:
        OperatorError: The expression names an unknown column, or an operand does not suit its operation.
    """
    if node.kind == "call":
        arguments = bind_arguments(node)
        operation = node.value
        operands = tuple(arguments.values())
    else:
        arguments = {}
        operation = node.kind
        operands = node.parts

    if operation == "name":
        return _column_variable(node.value, study)
    if operation == "number":
        return constant(node.value, float(node.value), Column())
    if operation == "strata":
        raise OperatorError(
            f"{node.source} can't be used here: add it with +. For an effect in each stratum, fit each with --where"
        )
    if operation in _NOT_VALUES:
        raise OperatorError(f"{node.source} can't be used here: a column, a number or a condition is needed")

    if operation in COMPARISONS and (
        operands[0].kind in ("text", "number") or categories.is_code_or_label(operands[0])
    ):
        # Put the literal on the right: 60 < age becomes age > 60.
        operation = operation.translate(str.maketrans("<>", "><"))
        operands = operands[::-1]

    first = _compile(operands[0], study)
    match operation:
        case "I":  # as in R, it only keeps a formula from reading arithmetic as terms
            return _with_label(node, first, arguments["label"]) if "label" in arguments else first
        case "relevel":
            return categories.relevel(node, first, operands[1])
        case "factor" | "as.factor":
            return first if first.column.categories else categories.factor(node, first)
        case "as.numeric":
            return categories.as_numeric(node, first, operands[0])
        case "scale":
            return arithmetic.scale(node, first, arguments)
        case "cut":
            return cut(node, require_number(first), arguments)
        case "is.na":
            return derive(node, CONDITION, np.isnan, [first], wording.is_missing(first.words), keep_missing=False)
        case _ if operation in ("in", _STRICT_IN):
            return _membership(node, first, operands[1])
        case _ if operation in COMPARISONS:
            return _comparison(node, operation, first, _right_side(node, first, operands[1], study))
        case _:
            others = [_compile(operand, study) for operand in operands[1:]]
            return _combine(node, operation, [first, *others])


def _with_label(node: Node, variable: Variable, label: Node) -> Variable:
    """Return the variable of `I(x, label = "…")`, which results call by that label, or raise OperatorError."""
    if label.kind != "text" or not label.value.strip():
        raise OperatorError(f'{node.source}: put the label in quotes, as in label = "Death or transplant"')
    if not variable.derived:
        raise OperatorError(f"{variable.name} is a column: set its label in study.toml")
    return replace(variable, column=variable.column.model_copy(update={"label": label.value}))


def _membership(node: Node, variable: Variable, choices: Node) -> Variable:
    """Return the condition that a variable has one of the listed values. As in R, a missing value is in no list."""
    entries = list_entries(choices)
    missing_fails = node.kind != _STRICT_IN
    if variable.column.categories:
        codes = {categories.category_code(variable, entry) for entry in entries}
        numbers = [variable.column.categories.index(code) for code in codes]
        words = wording.among_categories(variable.words, variable.column, codes, missing_fails=missing_fails)
    else:
        read_entry = _literal_day if variable.column.type == "date" else literal_number
        numbers = [read_entry(entry) for entry in entries]
        words = wording.among(variable.words, [entry.source for entry in entries], missing_fails=missing_fails)

    def is_listed(values: Array) -> Array:
        return np.isin(values, numbers)

    condition = derive(node, CONDITION, is_listed, [variable], words, keep_missing=not missing_fails)
    return replace(condition, listed=(*condition.listed, variable))


def _comparison(node: Node, operation: str, left: Variable, right: Variable) -> Variable:
    """Return the condition that compares two variables of the same kind. The right one may be a constant."""
    if right.columns:
        words = wording.comparison(operation, left.words, right.words)
    elif left.column.categories:
        code = left.column.categories[int(right.values({}))]
        words = wording.among_categories(left.words, left.column, [code])
        if operation == "!=":
            words = wording.negation(words)
    else:
        words = wording.comparison(operation, left.words, right.words, left.column.unit)
    condition = derive(node, CONDITION, _COMPARE[operation], [left, right], words)
    return replace(condition, misreading=condition.misreading or unit_mismatch(node, left, right))


def _combine(node: Node, operation: str, operands: Sequence[Variable]) -> Variable:
    """Return the variable for a logical operation, a difference of two dates, or arithmetic on compiled operands."""
    if operation == "!":
        condition = require_condition(operands[0])
        return derive(node, CONDITION, np.logical_not, [condition], wording.negation(condition.value_words))
    if operation in ("&", "|"):
        return _and_or(node, operation, operands)

    if operation in ("days", "-") and [operand.column.type for operand in operands] == ["date", "date"]:
        start, end = operands if operation == "days" else operands[::-1]  # days(start, end) is end - start
        return arithmetic.days_between(node, start, end)
    if operation == "days":
        raise OperatorError(f"{node.source}: both columns must be dates")

    return arithmetic.calculate(node, operation, operands)


def _and_or(node: Node, operation: str, operands: Sequence[Variable]) -> Variable:
    """Return the condition a & b, or a | b. As in R, one side can decide even if the other is missing."""
    decisive = 1.0 if operation == "|" else 0.0

    def decide(left: Array, right: Array) -> Array:
        is_decided = (left == decisive) | (right == decisive)
        # Otherwise both sides are equal, or one is missing. Their mean is right in either case.
        return np.where(is_decided, decisive, (left + right) / 2)

    conditions = [require_condition(operand) for operand in operands]
    words = wording.and_or(operation, [condition.value_words for condition in conditions])
    return derive(node, CONDITION, decide, conditions, words, keep_missing=False)


def _column_variable(name: str, study: Study) -> Variable:
    """Return the variable for a column, or raise OperatorError if the study has none that formulas may use."""
    if name not in study.columns:
        raise OperatorError(f"{name!r}: there is no such column; {study.name} has {', '.join(study.columns)}")
    if name == study.person:
        raise OperatorError(f"{name} identifies people, so no formula may use it")
    if study.columns[name].type == "text":
        raise OperatorError(f"{name} is a text: a formula can only have numbers, categories and dates")
    column = study.columns[name]
    return Variable(name, column, (name,), lambda columns: columns[name], wording.Words(column.label or name))


def _right_side(node: Node, left: Variable, right_node: Node, study: Study) -> Variable:
    """Return the right side of the comparison `node` as a variable whose values are encoded like the left side's.

    The left side decides how the right one is read. Next to categories it names a category, or else another column.
    Next to a date, a text is a date.

    Raises:
        OperatorError: The sides are of different kinds, categories are compared by order, or the right side is both
            a column and a label.
    """
    if left.column.categories:
        if node.kind not in ("==", "!="):
            raise OperatorError(f"{node.source}: compare categories with ==, != or in, and join conditions with &")
        names_column = right_node.kind == "name" and right_node.value in study.columns
        if not names_column or right_node.value in left.column.categories:
            code = categories.category_code(left, right_node)
            return constant(right_node.source, left.column.categories.index(code), left.column)
        if right_node.value in left.column.labels.values():
            raise OperatorError(
                f"{right_node.source} is both a column and a category of {left.name}: put the category in quotes, or "
                "swap the two sides to compare the columns"
            )

    if left.column.type == "date" and right_node.kind == "text":
        return constant(right_node.value, _literal_day(right_node), left.column)

    right = _compile(right_node, study)
    only_one_is_date = (left.column.type == "date") != (right.column.type == "date")
    if only_one_is_date or left.column.categories != right.column.categories:
        raise OperatorError(f"{node.source} compares values of different kinds; put categories and dates in quotes")

    for code, label in left.column.labels.items():
        other_label = right.column.labels.get(code, label)
        if other_label.casefold() != label.casefold():
            misreading = (
                f"{node.source}: the code {code} is {label!r} in {left.name} and {other_label!r} in {right.name}. "
                "Compare each column with a category, and join these conditions with & and |"
            )
            return replace(right, misreading=misreading)
    return right


def _literal_day(node: Node) -> int:
    """Return the ordinal day of a date in quotes, or raise OperatorError."""
    if node.kind == "text":
        with suppress(ValueError):
            return date.fromisoformat(node.value).toordinal()
    raise OperatorError(f'{node.source} is not a date: write it as "2024-12-31"')
