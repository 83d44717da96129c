"""Tells from a ServerApp's source whether it may start a strategy more than once."""

import ast
import linecache
from collections.abc import Iterator, Sequence
from itertools import takewhile
from types import FrameType


def may_start_again(frame: FrameType) -> bool:
    """Return whether a function's current call is in a loop, or comes before one such as `strategy.start(grid)`."""
    source = "".join(linecache.getlines(frame.f_code.co_filename))
    starts_again = False
    for statement, following in _statements_around(ast.parse(source), frame.f_lineno):
        if isinstance(statement, ast.FunctionDef):
            starts_again = False  # only the innermost function counts
            continue
        reachable = [*takewhile(lambda later: not isinstance(later, ast.Return), following)]
        if isinstance(statement, ast.Return) or len(reachable) < len(following):
            starts_again = False  # the function ends in this block
            reachable = following[: len(reachable) + 1]
        starts_again |= isinstance(statement, ast.For | ast.While) or any(map(_calls_start, reachable))
    return starts_again


def _statements_around(node: ast.AST, line: int) -> Iterator[tuple[ast.stmt, Sequence[ast.stmt]]]:
    """Yield each statement that contains a line, from the outside in, with those that follow it in its block."""
    for _, members in ast.iter_fields(node):
        block = members if isinstance(members, list) else []
        for position, member in enumerate(block):
            if isinstance(member, ast.stmt) and member.lineno <= line <= (member.end_lineno or 0):
                yield member, block[position + 1 :]
                yield from _statements_around(member, line)
            elif isinstance(member, ast.ExceptHandler | ast.match_case):
                yield from _statements_around(member, line)


def _calls_start(statement: ast.stmt) -> bool:
    calls = (node for node in ast.walk(statement) if isinstance(node, ast.Call))
    return any(getattr(call.func, "attr", "") == "start" and len(call.args + call.keywords) > 1 for call in calls)
