"""The source of a script's running frames."""

import ast
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from itertools import islice
from pathlib import Path
from types import FrameType


def tree_of(frame: FrameType) -> ast.Module:
    return _parse(frame.f_code.co_filename)


def statements_at(frame: FrameType) -> list[ast.stmt]:
    """Return the statements of the frame's function or file that contain its current call, the outermost first."""
    line, _, column, _ = next(islice(frame.f_code.co_positions(), frame.f_lasti // 2, None))
    place = (line or frame.f_lineno, column or 0)
    containing = [
        node
        for node in ast.walk(tree_of(frame))
        if isinstance(node, ast.stmt)
        and (node.lineno, node.col_offset) <= place < (node.end_lineno or 0, node.end_col_offset or 0)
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
