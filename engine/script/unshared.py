"""Finds where a script scales its data by its own statistics, without scikit-learn."""

import ast
from collections import defaultdict
from collections.abc import Iterator

from murmur.protocol.script_warnings import Warn
from murmur.protocol.system.murmur_calls import murmur_calls

from ..task.check_result import CheckResult, warning
from .inside.syntax import name_of

_PER_EXAMPLE = ("__getitem__", "__call__", "forward")  # scaling an image by its own spread needs no sharing


def unshared_values(file_name: str, tree: ast.Module) -> Iterator[CheckResult]:
    """Yield a warning about the first such line."""
    origins = _Origins(tree)
    for node in _outside_of_examples(tree):
        match node:
            case (
                ast.BinOp(op=ast.Div(), left=ast.BinOp(op=ast.Sub()), right=scale)
                | ast.AugAssign(op=ast.Div(), value=scale)
            ):
                functions = origins.functions(scale)
                if functions & {"std", "nanstd"} or functions >= {"min", "max"}:
                    yield warning(Warn.OWN_SCALE, f"{file_name}, line {node.lineno}")
                    return
            case _:
                pass


class _Origins:
    """Follows a file's variables, by their names alone, to the functions from which their values come."""

    def __init__(self, tree: ast.Module) -> None:
        self._shared_calls = {call for name, call in murmur_calls(tree) if name == "shared"}
        self._values = defaultdict[str, list[ast.expr]](list)
        for node in ast.walk(tree):
            match node:
                case ast.Assign(targets=[target, *_], value=value) | ast.For(target=target, iter=value):
                    for variable in target.elts if isinstance(target, ast.Tuple) else [target]:
                        self._values[name_of(variable)].append(value)
                case _:
                    pass
        self._values.pop("", None)

    def functions(self, node: ast.AST, assignments: int = 1) -> set[str]:
        """Return those that an expression calls, also through so many assignments, but not within `murmur.shared`."""
        if node in self._shared_calls:
            return set()
        called = {name_of(node.func)} if isinstance(node, ast.Call) else set[str]()
        for child in ast.iter_child_nodes(node):
            called |= self.functions(child, assignments)

        values = self._values.get(name_of(node), []) if assignments else []
        if self._shared_calls.isdisjoint(values):
            for value in values:
                called |= self.functions(value, assignments - 1)
        return called


def _outside_of_examples(node: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(node):
        if not (isinstance(child, ast.FunctionDef) and child.name in _PER_EXAMPLE):
            yield child
            yield from _outside_of_examples(child)
