"""What the source says about a call of `murmur.shared`."""

from __future__ import annotations

import ast
import inspect
import linecache
from functools import lru_cache
from pathlib import Path
from types import FrameType
from typing import Any

from murmur.protocol.system.syntax import parse_source

_LOOKUPS = (ast.Name, ast.Attribute, ast.Subscript, ast.Constant, ast.Slice, ast.Tuple, ast.UnaryOp, ast.USub, ast.Load)


def place_of(frame: FrameType) -> str:
    return f"{Path(frame.f_code.co_filename).name}, line {frame.f_lineno}"


class CallSite:
    """The call that a frame is making.

    Attributes:
        variable: The variable that gets its result, or else the one that it passes, or else "value".
    """

    def __init__(self, frame: FrameType) -> None:
        self._frame = frame
        self._argument: ast.expr | None = None
        target: ast.expr | None = None
        position = inspect.getframeinfo(frame).positions
        end = (position.end_lineno, position.end_col_offset) if position else None

        def is_this_call(node: ast.AST) -> bool:
            return isinstance(node, ast.Call) and (node.end_lineno, node.end_col_offset) == end

        for node in ast.walk(_parse("".join(linecache.getlines(frame.f_code.co_filename)))):
            match node:
                case ast.Assign(targets=[assigned, *_]) | ast.AnnAssign(target=assigned):
                    target = assigned if any(map(is_this_call, ast.walk(node))) else target
                case ast.Call(args=[argument, *_]) if is_this_call(node):
                    self._argument = argument
                case _:
                    pass
        self.variable = _variable_in(target) or _variable_in(self._argument) or "value"

    def occurrences(self) -> Any:
        """Return `labels` for an argument such as `sorted(set(labels))`, whose value doesn't show which names are rare.

        It is None for any other argument, and if reading `labels` again would call a function.
        """
        source = _deduplicated(self._argument)
        if source is None or not all(isinstance(node, _LOOKUPS) for node in ast.walk(source)):
            return None
        code = compile(ast.Expression(source), self._frame.f_code.co_filename, "eval")
        return eval(code, self._frame.f_globals, self._frame.f_locals)  # noqa: S307 (the caller has just run it)


@lru_cache(maxsize=4)
def _parse(source: str) -> ast.AST:
    try:
        return parse_source(source.encode())
    except SyntaxError:  # a notebook's cell with commands
        return parse_source(b"")


def _variable_in(node: ast.expr | None) -> str:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
        case ast.Subscript(value=container) | ast.Call(func=ast.Attribute(value=container, attr="fit")):
            return _variable_in(container)
        case _:
            return ""


def _deduplicated(node: ast.expr | None) -> ast.expr | None:
    match _unconverted(node):
        case ast.Call(func=ast.Name(id="set") | ast.Attribute(attr="unique"), args=[source], keywords=[]):
            return _unconverted(source)
        case ast.Call(func=ast.Attribute(value=source, attr="unique"), args=[], keywords=[]):
            return _unconverted(source)
        case _:
            return None


def _unconverted(node: ast.expr | None) -> ast.expr | None:
    match node:
        case ast.Call(func=ast.Name(id="sorted" | "list" | "tuple"), args=[inner], keywords=[]):
            return _unconverted(inner)
        case ast.Call(func=ast.Attribute(value=inner, attr="tolist" | "dropna"), args=[], keywords=[]):
            return _unconverted(inner)
        case _:
            return node
