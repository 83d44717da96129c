"""Finds the calls of Murmur's functions in a user's source."""

import ast
from collections.abc import Iterator


def murmur_calls(tree: ast.AST) -> Iterator[tuple[str, ast.Call]]:
    """Yield each call of one of Murmur's functions with its name, however it was imported."""
    modules = {"murmur"}
    functions: dict[str, str] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            modules |= {alias.asname for alias in node.names if alias.name == "murmur" and alias.asname}
        elif isinstance(node, ast.ImportFrom) and node.module == "murmur":
            functions |= {alias.asname or alias.name: alias.name for alias in node.names}

    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Attribute(value=ast.Name(id=module), attr=name)) if module in modules:
                yield name, node
            case ast.Call(func=ast.Name(id=name)) if name in functions:
                yield functions[name], node
            case _:
                pass
