"""The range of a REDCap calculated field, from the ranges of the fields in its formula."""

import ast
import math
import operator
import re
from collections.abc import Callable, Mapping
from itertools import product

Range = tuple[float, float]
_OPERATORS: dict[type, Callable[[float, float], float]] = {
    ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul, ast.Div: operator.truediv, ast.Pow: math.pow,
}  # fmt: skip


def calculated_range(formula: str, ranges: Mapping[str, Range]) -> Range | None:
    """Return whole numbers that enclose all results of a REDCap formula. The formula is parsed, but never run.

    Args:
        formula: For example `[weight] * 10000 / [height]^2`.
        ranges: The smallest and the largest value of each field, by its name.

    Returns:
        The range, or None if none follows from the fields' ranges, as for dates.
    """
    try:
        expression = ast.parse(_as_python(formula), mode="eval").body
        low, high = _expression_range(expression, ranges)
        return (math.floor(low), math.ceil(high)) if low < high else None
    except SyntaxError, ValueError, KeyError, ArithmeticError, RecursionError, MemoryError:
        return None


def _as_python(formula: str) -> str:
    """Rewrite a REDCap formula so that Python can parse it. A field such as [age] then reads as a list of one name."""
    text = " ".join(formula.lower().split())
    text = re.sub(r"\[(\w+)\((\w+)\)\]", r"[\1___\2]", text)  # the checkbox [race(2)] is the column race___2
    text = re.sub(r"<>|(?<![<>!=])=(?!=)", "==", text)  # conditions only have to parse, so <> can become == too
    text = text.replace("^", "**")
    return re.sub(r"\bif ?\(", "if_(", text)


def _expression_range(node: ast.expr, ranges: Mapping[str, Range]) -> Range:
    """Return bounds on the value of an expression, by interval arithmetic on the `ranges` of its fields.

    Raises:
        KeyError: A field has no range, or an operator is not supported.
        ValueError: The expression is not arithmetic, or its extremes may not be at the ends of its operands' ranges.
    """
    match node:
        case ast.Constant(value=int(value) | float(value)):
            return float(value), float(value)
        case ast.List(elts=[ast.Name(id=field_name)]):
            return ranges[field_name]
        case ast.UnaryOp(op=ast.USub(), operand=operand):
            return _expression_range(ast.BinOp(ast.Constant(0), ast.Sub(), operand), ranges)
        case ast.BinOp(op=operation):
            left = _expression_range(node.left, ranges)
            right = _expression_range(node.right, ranges)
            may_divide_by_zero = type(operation) is ast.Div and right[0] <= 0 <= right[1]
            has_negative_base = type(operation) is ast.Pow and left[0] < 0
            if may_divide_by_zero or has_negative_base:
                raise ValueError("the ends don't enclose the results")
            apply = _OPERATORS[type(operation)]
            ends = [apply(left_end, right_end) for left_end, right_end in product(left, right)]
        case ast.Call(func=ast.Name(id="round" | "roundup" | "rounddown"), args=[number, *_]):
            low, high = _expression_range(number, ranges)
            ends = [math.floor(low), math.ceil(high)]
        case ast.Call(func=ast.Name(id="sum"), args=terms):  # it skips empty fields, so any term may add 0
            lows, highs = zip(*(_expression_range(term, ranges) for term in terms), strict=True)
            ends = [sum(min(low, 0) for low in lows), sum(max(high, 0) for high in highs)]
        case ast.Call(func=ast.Name(id="if_" | "min" | "max" | "mean" | "median" as function), args=terms):
            # The result is within the terms' ranges. A condition and the markers for no value don't count.
            outcomes = terms[1:] if function == "if_" else terms
            numeric_terms = [term for term in outcomes if ast.unparse(term) not in ("''", "'nan'")]
            ends = [end for term in numeric_terms for end in _expression_range(term, ranges)]
        case _:
            raise ValueError("not arithmetic")
    return min(ends), max(ends)
