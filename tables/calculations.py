"""The range of a REDCap calculated field, from the ranges of the fields in its formula."""

from __future__ import annotations

import ast
import math
import operator
import re
from collections.abc import Callable, Mapping

Range = tuple[float, float]
_OPERATORS: dict[type, Callable[[float, float], float]] = {
    ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul, ast.Div: operator.truediv, ast.Pow: math.pow,
}  # fmt: skip


def calculated_range(formula: str, ranges: Mapping[str, Range]) -> Range | None:
    """Whole numbers that enclose all results; None if they don't follow, as for dates. The formula is never run."""
    text = re.sub(r"\[(\w+)\((\w+)\)\]", r"[\1___\2]", " ".join(formula.lower().split()))  # a checkbox
    text = re.sub(r"<>|(?<![<>!=])=(?!=)", "==", text).replace("^", "**")
    try:
        low, high = _range(ast.parse(re.sub(r"\bif ?\(", "if_(", text), mode="eval").body, ranges)
        return (math.floor(low), math.ceil(high)) if low < high else None
    except (SyntaxError, ValueError, KeyError, ArithmeticError, RecursionError, MemoryError):
        return None


def _range(node: ast.expr, ranges: Mapping[str, Range]) -> Range:
    match node:
        case ast.Constant(value=int(value) | float(value)):
            return float(value), float(value)
        case ast.List(elts=[ast.Name(id=name)]):
            return ranges[name]
        case ast.UnaryOp(op=ast.USub(), operand=operand):
            return _range(ast.BinOp(ast.Constant(0), ast.Sub(), operand), ranges)
        case ast.BinOp(op=sign):
            left = _range(node.left, ranges)
            right = _range(node.right, ranges)
            if (type(sign) is ast.Div and right[0] <= 0 <= right[1]) or (type(sign) is ast.Pow and left[0] < 0):
                raise ValueError("the ends don't enclose the results")
            ends = [_OPERATORS[type(sign)](a, b) for a in left for b in right]
        case ast.Call(func=ast.Name(id="round" | "roundup" | "rounddown"), args=[number, *_]):
            low, high = _range(number, ranges)
            ends = [math.floor(low), math.ceil(high)]
        case ast.Call(func=ast.Name(id="sum"), args=terms):  # it skips empty fields
            lows, highs = zip(*(_range(term, ranges) for term in terms), strict=True)
            ends = [sum(min(low, 0) for low in lows), sum(max(high, 0) for high in highs)]
        case ast.Call(func=ast.Name(id="if_" | "min" | "max" | "mean" | "median" as name), args=terms):
            known = [term for term in terms[name == "if_" :] if ast.unparse(term) not in ("''", "'nan'")]
            ends = [end for term in known for end in _range(term, ranges)]
        case _:
            raise ValueError("not arithmetic")
    return min(ends), max(ends)
