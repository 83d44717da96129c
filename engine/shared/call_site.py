"""What the source says about a call of `murmur.shared`."""

import ast
import inspect
import linecache
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from types import FrameType
from typing import Any, cast

import numpy as np

from .statistics import FUNCTIONS, Statistic

_CONVERSIONS = ("astype", "dropna", "fillna", "lower", "strip", "numpy", "to_numpy", "tolist")
_LOOKUPS = (
    ast.Name,
    ast.Attribute,
    ast.Subscript,
    ast.Constant,
    ast.Slice,
    ast.Tuple,
    ast.List,
    ast.Compare,
    ast.cmpop,
    ast.UnaryOp,
    ast.USub,
    ast.Load,
)


def place_of(frame: FrameType) -> str:
    return f"{Path(frame.f_code.co_filename).name}, line {frame.f_lineno}"


class CallSite:
    """The call that a frame is making.

    Attributes:
        variable: The variable that gets its result, or else the one that it passes, or else "line_7". In a
            loop over columns, it ends with the column, as in "means[age]".
    """

    def __init__(self, frame: FrameType) -> None:
        self._frame = frame
        self._tree = _parse("".join(linecache.getlines(frame.f_code.co_filename)))
        self._argument: ast.expr | None = None
        self._statement_before: ast.stmt | None = None
        target: ast.expr | None = None
        is_assigned = False
        position = inspect.getframeinfo(frame).positions
        end = (position.end_lineno, position.end_col_offset) if position else None

        def is_this_call(node: ast.AST | None) -> bool:
            return isinstance(node, ast.Call) and (node.end_lineno, node.end_col_offset) == end

        for node in ast.walk(self._tree):
            match node:
                case ast.Assign(targets=[assigned, *_]) | ast.AnnAssign(target=assigned):
                    if any(map(is_this_call, ast.walk(node))):
                        target = assigned
                        is_assigned = is_this_call(_before_fit(node.value))
                        self._statement_before = _statement_before(node, self._tree) if is_assigned else None
                case ast.Call(args=[argument, *_]) if is_this_call(node):
                    self._argument = argument
                case _:
                    pass
        self.variable = _variable_in(target) or _variable_in(self._argument) or f"line_{frame.f_lineno}"
        if _variable_in(target) and not is_assigned:  # in `sd = shared(variance) ** 0.5`, it is not the sd
            self.variable = f"for_{self.variable}"
        if column := self._column_in(target) or self._column_in(self._argument):
            self.variable += f"[{column}]"

    def occurrences(self, *, needs_sums: bool) -> Any:
        """Return `labels` for an argument such as `sorted(set(labels))`, whose value doesn't show which names are rare.

        It is None for any other argument, and if reading `labels` again might have side effects.

        The statement before may have removed the duplicates, as `names = set(labels)` does. An argument such as
        `sorted(names)` then counts only if the run `needs_sums`. Otherwise it comes from the sample, like any list.
        """
        source = self._deduplicated(self._argument)
        if source is not None:
            source = self._deduplicated_before(source) or source
        elif needs_sums:
            source = self._deduplicated_before(self._argument)

        if source is None or not _is_readable(source):
            return None
        return self._evaluate(source)

    def statistic(self, value: Any) -> Statistic | None:
        """Describe an argument such as `x.std(0)`, under the same condition as `occurrences`."""
        match self._argument:
            case ast.Call(func=ast.Attribute(value=owner, attr=function), args=arguments, keywords=keywords):
                parts = [owner, *arguments, *(keyword.value for keyword in keywords)]
            case _:
                return None
        function = function.removeprefix("nan")
        if function not in FUNCTIONS or not all(map(_is_readable, parts)):
            return None

        data, *others = map(self._evaluate, (owner, *arguments))
        options = {str(keyword.arg): self._evaluate(keyword.value) for keyword in keywords}
        if data is np:  # also of a column of pandas, whose own default is 1
            options.setdefault("ddof", 0)
        if inspect.ismodule(data) and others:
            data, *others = others
        return Statistic.of(value, function, data, others, options)

    def _deduplicated(self, node: ast.expr | None) -> ast.expr | None:
        """Return the expression for the rows of which this one has the distinct values."""
        match _unconverted(node):
            case ast.Call(func=ast.Attribute(value=table, attr="unique"), args=[column]) if self._is_text(column):
                is_dataset = _is_readable(table) and hasattr(self._evaluate(table), "column_names")  # Hugging Face's
                return ast.copy_location(ast.Subscript(table, column, ast.Load()), table) if is_dataset else None
            case ast.Call(func=ast.Name(id="set") | ast.Attribute(attr="unique"), args=[source], keywords=[]):
                return _unconverted(source)
            case ast.Call(func=ast.Attribute(value=source, attr="unique"), args=[], keywords=[]):
                return _unconverted(source)
            case _:
                return None

    def _deduplicated_before(self, node: ast.expr | None) -> ast.expr | None:
        """Do the same for a variable that the statement before has set. After an earlier one, the rows might differ."""
        match _unconverted(node), self._statement_before:
            case ast.Name(id=name), ast.Assign(targets=[ast.Name(id=assigned)], value=value) if name == assigned:
                needs_old_value = any(isinstance(part, ast.Name) and part.id == name for part in ast.walk(value))
                source = None if needs_old_value else self._deduplicated(value)
                return source if source and _is_readable(source) else None
            case _:
                return None

    def _is_text(self, node: ast.expr) -> bool:
        return _is_readable(node) and isinstance(self._evaluate(node), str)

    def _evaluate(self, source: ast.expr) -> Any:
        code = compile(ast.Expression(source), self._frame.f_code.co_filename, "eval")
        return eval(code, self._frame.f_globals, self._frame.f_locals)  # noqa: S307 (the caller has just run it)

    def _column_in(self, expression: ast.expr | None) -> str:
        """Return the text in the variable `column`, if the expression has a part such as `table[column]`."""
        variables = {**self._frame.f_globals, **self._frame.f_locals}
        for node in ast.walk(expression) if expression else ():
            match node:
                case ast.Subscript(slice=ast.Name(id=name) | ast.List(elts=[ast.Name(id=name)])):
                    if isinstance(variables.get(name), str) and self._is_loop_variable(name):
                        return variables[name]
                case _:
                    pass
        return ""

    def _is_loop_variable(self, name: str) -> bool:
        targets = (node.target for node in ast.walk(self._tree) if isinstance(node, ast.For | ast.comprehension))
        return any(isinstance(part, ast.Name) and part.id == name for target in targets for part in ast.walk(target))


def _is_readable(expression: ast.expr) -> bool:
    return all(map(_only_reads, ast.walk(expression)))


def _only_reads(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        return isinstance(node.func, ast.Attribute) and node.func.attr in _CONVERSIONS
    return isinstance(node, _LOOKUPS)


@lru_cache(maxsize=4)
def _parse(source: str) -> ast.AST:
    try:
        return ast.parse(source.encode())
    except SyntaxError:  # a notebook's cell with commands
        return ast.parse(b"")


def _before_fit(node: ast.expr | None) -> ast.expr | None:
    match node:
        case ast.Call(func=ast.Attribute(value=estimator, attr="fit")):
            return estimator
        case _:
            return node


def _variable_in(node: ast.expr | None) -> str:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
        case ast.Subscript(value=container) | ast.Call(func=ast.Attribute(value=container, attr="fit")):
            return _variable_in(container)
        case _:
            return ""


def _statement_before(statement: ast.stmt, tree: ast.AST) -> ast.stmt | None:
    """Return the statement before this one in the same block."""
    blocks = (getattr(node, field, None) for node in ast.walk(tree) for field in ("body", "orelse"))
    neighbours = (pair for block in blocks if isinstance(block, list) for pair in pairwise(cast(list[ast.stmt], block)))
    return next((before for before, after in neighbours if after is statement), None)


def _unconverted(node: ast.expr | None) -> ast.expr | None:
    match node:
        case ast.Call(func=ast.Name(id="sorted" | "list" | "tuple"), args=[inner], keywords=[]):
            return _unconverted(inner)
        case ast.Call(func=ast.Attribute(value=inner, attr="tolist" | "dropna"), args=[], keywords=[]):
            return _unconverted(inner)
        case _:
            return node
