"""Categories in formulas: which one a value names, their reference, and conversions from and to numbers."""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from murmur.protocol.category_names import in_quotes, is_same_value, two_readings
from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import Node, read
from murmur.tables.columns import YES_NO, Column

from .arguments import MOST_CATEGORIES, bind_arguments
from .variables import CONDITION, Array, Variable, derive, require_number
from .wording import among_categories


def category_code(variable: Variable, node: Node) -> str:
    """Return the code of the variable's category that a node names. Raise OperatorError unless it names exactly one."""
    column = variable.column
    if not column.categories:
        raise OperatorError(f"{variable.name} has no categories: use cut() or factor()")
    if is_code_or_label(node):
        return _explicit_category(variable.name, column, node)

    text = _category_text(node)
    code = find_category(variable.name, column, text)
    if code is None:
        raise OperatorError(f"{variable.name} has no category {text!r}; it has {', '.join(column.categories)}")
    return code


def find_category(name: str, column: Column, text: str) -> str | None:
    """Return the code of the category that a text names in the column `name`, or None if it names none.

    A category can be named by its code, or by a label that no other category has. A condition also accepts the usual
    spellings of yes and no. `code(x)` is only read as a code, and `label(x)` only as a label.

    Raises:
        OperatorError: The text is the code of one category and the label of another.
    """
    code_by_alias = YES_NO if column.categories == CONDITION.categories else {}
    if readings := two_readings(text, column.categories, column.labels, as_code=code_by_alias.get(text.lower(), "")):
        raise OperatorError(
            f"{readings.describe(name)}. Write code({in_quotes(readings.code)}) or "
            f"label({in_quotes(readings.other_label)})"
        )
    if text in column.categories:
        return text

    if meaning := column.codes.get(text):
        usual_meaning = code_by_alias.get(text.lower(), meaning)
        if usual_meaning != meaning:
            raise OperatorError(
                f"{text} usually means {usual_meaning}, but in the codes of {name} it means {meaning}: write "
                f"{in_quotes(usual_meaning)} or {in_quotes(meaning)}"
            )

    labels = [*column.labels.values()]
    code_by_alias = code_by_alias | column.codes
    code_by_alias |= {label: code for code, label in column.labels.items() if labels.count(label) == 1}
    code = code_by_alias.get(text) or code_by_alias.get(text.lower())
    if code in column.categories:
        return code
    if text.startswith(("code(", "label(")) and is_code_or_label(call := read(text)):
        return _explicit_category(name, column, call)
    return None


def is_code_or_label(node: Node) -> bool:
    """Return whether a node is `code(x)` or `label(x)`."""
    return node.kind == "call" and node.value in ("code", "label")


def relevel(node: Node, variable: Variable, reference_node: Node) -> Variable:
    """Return the variable with another reference category. R reads a number without quotes as a position instead."""
    reference = category_code(variable, reference_node)
    relevelled = replace(variable, reference=reference)

    levels = sorted(variable.column.categories, key=lambda code: code != variable.reference)
    is_position = reference_node.kind == "number" and 1 <= float(reference_node.value) < len(levels) + 1
    if not is_position:
        return relevelled

    reference_in_r = levels[int(float(reference_node.value)) - 1]
    if reference_in_r == reference:
        return replace(relevelled, reference_is_position=True)
    misreading = (
        f"{node.source}: R reads {reference_node.value} as a position, which is the category {reference_in_r}. "
        f"Write ref = code({in_quotes(reference_in_r)}) for that, or ref = code({in_quotes(reference)}) for the "
        f"category {reference}"
    )
    return replace(relevelled, misreading=misreading)


def factor(node: Node, variable: Variable) -> Variable:
    """Return a whole number as categories, one for each value in its range, or raise OperatorError."""
    low, high = variable.column.range or (0, MOST_CATEGORIES)  # without a range, there are too many values
    codes = range(math.ceil(low), math.floor(high) + 1)
    if variable.column.type != "whole" or not variable.stays_in_range or not 2 <= len(codes) <= MOST_CATEGORIES:
        raise OperatorError(f"{node.source} needs whole numbers with a range of 2 to {MOST_CATEGORIES}: use cut()")

    def positions(values: Array) -> Array:
        return np.where(np.isin(values, codes), values - codes[0], np.nan)

    column = Column(categories=tuple(map(str, codes)))
    return derive(node, column, positions, [variable], variable.words)


def as_numeric(node: Node, variable: Variable, argument: Node) -> Variable:
    """Return R's `as.numeric(x)`: a number as it is, a condition as 0 or 1, and categories by their position from 1.

    Raises:
        OperatorError: The positions are not the categories' codes, or their labels are other numbers.
    """
    column = variable.column
    if not column.categories:
        return require_number(variable)

    inner = (variable, *variable.inner)
    is_factor_call = argument.kind == "call" and argument.value in ("factor", "as.factor", "relevel")
    if column.type == "yes/no" and "yes" in column.categories and not is_factor_call:
        is_yes = partial(np.equal, column.categories.index("yes"))
        words = among_categories(variable.words, column, ["yes"])
        indicator = derive(node, Column(type="whole", range=(0, 1)), is_yes, [variable], words)
        return replace(indicator, inner=inner, is_indicator=True)

    # R's factor puts the reference first.
    codes = sorted(column.categories, key=lambda code: code != variable.reference)
    readings = {"positions, as in R": [str(position) for position in range(1, len(codes) + 1)]}
    for reading, texts in (("codes", codes), ("labels", [column.labels.get(code, code) for code in codes])):
        is_new = not any(all(map(is_same_value, texts, known, strict=False)) for known in readings.values())
        if is_new and all(map(_is_number, texts)):
            readings[reading] = texts

    if len(readings) > 1 or variable.derived or variable.reference:
        choices = [f"For the {reading}, write {_score(argument, codes, texts)}" for reading, texts in readings.items()]
        raise OperatorError(f"{node.source}: {variable.name} has categories, not numbers. {'. '.join(choices)}")

    positions = Column(type="whole", range=(1, len(codes)))
    words = replace(variable.words, text=f"level of {variable.words.text}")
    return replace(derive(node, positions, lambda values: values + 1, [variable], words), inner=inner)


def _score(variable: Node, codes: Sequence[str], numbers: Sequence[str]) -> str:
    """Return the expression that gives each category its number."""
    conditions = [f"{variable.source} == code({in_quotes(code)})" for code in codes]
    terms = [f"{number} * ({condition})" for number, condition in zip(numbers, conditions, strict=True)]
    return f"I({' + '.join(terms)})"


def _is_number(text: str) -> bool:
    try:
        return math.isfinite(float(text))
    except ValueError:
        return False


def _category_text(node: Node) -> str:
    return node.source if node.parts else node.value  # a code such as -1 is parsed as an operator with an operand


def _explicit_category(name: str, column: Column, call: Node) -> str:
    """Return the code of the one category that `code(x)` or `label(x)` names, or raise OperatorError."""
    text = _category_text(bind_arguments(call)["x"])
    labels = column.labels if call.value == "label" else {}
    # Results show a code if it has no label.
    name_by_code = {code: labels.get(code, code) for code in column.categories}

    codes = [code for code in column.categories if name_by_code[code] == text]
    if not codes:
        raise OperatorError(f"{name} has no {call.value} {text!r}; it has {', '.join(name_by_code.values())}")
    if len(codes) > 1:
        choices = " or ".join(f"code({in_quotes(code)})" for code in codes)
        raise OperatorError(f"several categories of {name} have the label {text!r}: write {choices}")
    return codes[0]
