"""The source of a script's running frames."""

import ast
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path
from types import FrameType


def tree_of(frame: FrameType) -> ast.Module:
    return _parse(frame.f_code.co_filename)


def statements_at(frame: FrameType) -> list[ast.stmt]:
    """Return the statements of the frame's function or file that contain its current line, the outermost first."""
    line = frame.f_lineno
    containing = [
        node
        for node in ast.walk(tree_of(frame))
        if isinstance(node, ast.stmt) and node.lineno <= line <= (node.end_lineno or node.lineno)
    ]
    definitions = [place for place, node in enumerate(containing) if isinstance(node, ast.FunctionDef)]
    return containing[definitions[-1] :] if definitions else containing


def functions_in(trees: Iterable[ast.Module]) -> Mapping[str, Sequence[ast.FunctionDef]]:
    """Return the functions and methods by their names."""
    functions = defaultdict[str, list[ast.FunctionDef]](list)
    for tree in dict.fromkeys(trees):
        for node in ast.walk(tree):
            if isinstance(node, ast.FunctionDef):
                functions[node.name].append(node)
    return functions


def with_called_functions(
    statements: Iterable[ast.AST], functions: Mapping[str, Sequence[ast.FunctionDef]]
) -> list[ast.AST]:
    """Return the statements, and all functions with the name of one that they call, directly or not."""
    blocks = [*statements]
    for block in blocks:  # the list grows
        called = (name_of(node.func) for node in ast.walk(block) if isinstance(node, ast.Call))
        blocks += dict.fromkeys(each for name in called for each in functions.get(name, ()) if each not in blocks)
    return blocks


def names_in(node: ast.AST) -> set[str]:
    """Return the names in an expression: `step`, `.step` for an attribute, and `rate()` for a function.

    `step % 10` only repeats itself, so it doesn't count.
    """
    match node:
        case ast.BinOp(op=ast.Mod()):
            return set()
        case ast.Call(func=function, args=arguments, keywords=keywords):
            parts = (*ast.iter_child_nodes(function), *arguments, *keywords)
            return {f"{name_of(function)}()"}.union(*map(names_in, parts))
        case _:
            return ({key_of(node)} - {""}).union(*map(names_in, ast.iter_child_nodes(node)))


def key_of(node: ast.AST) -> str:
    """Return a variable or an attribute as `names_in` writes it."""
    return f".{node.attr}" if isinstance(node, ast.Attribute) else name_of(node)


def name_of(node: ast.AST) -> str:
    """Return "step" for both `step` and `self.step`, and "" for any other expression."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
        case _:
            return ""


@cache
def _parse(file: str) -> ast.Module:
    try:
        return ast.parse(Path(file).read_bytes())
    except OSError, SyntaxError:  # it was changed or deleted after the start
        return ast.Module(body=[], type_ignores=[])
