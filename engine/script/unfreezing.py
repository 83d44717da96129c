"""Finds the usual ways in which a script unfreezes parameters. A miss is an error later, and never a wrong model."""

import ast
import re
from collections.abc import Iterator

from murmur.protocol.system.murmur_calls import murmur_calls

_UNFREEZING_NAME = re.compile(r"unfreez|Finetuning$", re.IGNORECASE)  # the second is that of Lightning's callbacks


def may_unfreeze(tree: ast.Module) -> bool:
    """Return whether a file has such code that may run after its loop has begun."""
    loops = [call for name, call in murmur_calls(tree) if name == "epochs"]
    scopes = (node for node in ast.walk(tree) if isinstance(node, ast.Module | ast.FunctionDef | ast.ClassDef))
    for scope in scopes:
        nodes = [*_nodes_of(scope)]
        first_line = min((call.lineno for call in loops if call in nodes), default=0)
        is_constructor = isinstance(scope, ast.FunctionDef) and scope.name == "__init__"
        for node in nodes:
            if _has_unfreezing_name(node):
                return True
            if _sets_gradients(node) and not is_constructor and getattr(node, "lineno", 0) >= first_line:
                return True
    return False


def _nodes_of(scope: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(scope):
        if not isinstance(child, ast.FunctionDef | ast.ClassDef):
            yield child
            yield from _nodes_of(child)


def _has_unfreezing_name(node: ast.AST) -> bool:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return bool(_UNFREEZING_NAME.search(name))
        case _:
            return False


def _sets_gradients(node: ast.AST) -> bool:
    match node:
        case ast.Assign(targets=[ast.Attribute(attr="requires_grad")], value=value):
            return ast.unparse(value) != "False"
        case ast.Call(func=ast.Attribute(attr="requires_grad_")):
            return not ast.unparse(node).endswith("False)")
        case _:
            return False
