"""Tells from its source whether an app's own `aggregate_train` or `aggregate_fit` only looks at what passes through.

This is for code that invented replies can't satisfy, such as one that unpacks a record of the app's own clients. In
doubt, the answer is no.
"""

import ast
import inspect
import re
import textwrap
from collections.abc import Callable, Collection
from typing import Any

# A call whose result is not used has some effect. Only these may get the replies or the model.
_REPORTING = re.compile(r"print|log|debug|info|warning|error|_?save\w*|dump|write\w*|add_scalars?|load_state_dict")
_CHANGING = {"pop", "popitem", "remove", "clear", "setdefault"}  # these also have an effect if their result is used


def passes_through(method: Callable[..., Any], options: Collection[str]) -> bool:
    """Return whether a method hands its arguments to `super()` unchanged, and returns the resulting model unchanged.

    `options` are the attributes of the strategy that the method must leave alone.
    """
    try:
        function = ast.parse(textwrap.dedent(inspect.getsource(method))).body[0]
    except OSError, TypeError, SyntaxError:
        return False
    if not isinstance(function, ast.FunctionDef) or function.decorator_list:
        return False

    nodes = [*ast.walk(function)]
    parameters = [argument.arg for argument in function.args.args[1:]]
    calls = [node for node in nodes if isinstance(node, ast.Call) and _text(node.func) == f"super().{function.name}"]
    if len(calls) != 1:
        return False
    arguments = [*calls[0].args, *(keyword.value for keyword in calls[0].keywords)]
    if [*map(_text, arguments)] != parameters:
        return False

    # The result is returned at once, or assigned as `result` or as `model, metrics`.
    target = next((node.targets[0] for node in nodes if isinstance(node, ast.Assign) and node.value is calls[0]), None)
    result = _text(target.elts[0] if isinstance(target, ast.Tuple) else target)
    for node in nodes:
        if isinstance(node, ast.Return) and node.value is not calls[0]:
            returned = node.value.elts[0] if isinstance(node.value, ast.Tuple) else node.value
            if not result or _text(returned) != result:
                return False

    guarded = {*parameters, result}
    stores = [node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)]
    copies = [name for name in parameters for node in nodes if _is_copy(node, name)]
    if sorted(name for name in stores if name in guarded) != sorted(filter(None, [result, *copies])):
        return False

    derived = _derived_names(nodes, guarded, calls[0])
    return not any(_may_change(node, derived, options) for node in nodes)


def _is_copy(node: ast.AST, name: str) -> bool:
    return isinstance(node, ast.Assign) and _text(node) == f"{name} = list({name})"


def _derived_names(nodes: Collection[ast.AST], names: set[str], parent_call: ast.Call) -> set[str]:
    """Return these variables, and all whose value may be a part of theirs."""
    flows: list[tuple[set[str], set[str]]] = []
    for node in nodes:
        if isinstance(node, ast.Assign) and node.value is not parent_call:
            flows += [(_names(node.value), _names(target)) for target in node.targets]
        elif isinstance(node, ast.AnnAssign | ast.NamedExpr) and node.value:
            flows.append((_names(node.value), _names(node.target)))
        elif isinstance(node, ast.For | ast.comprehension):
            flows.append((_names(node.iter), _names(node.target)))

    derived = set(names)
    while new := {name for sources, targets in flows if sources & derived for name in targets} - derived - {"self"}:
        derived |= new
    return derived


def _may_change(node: ast.AST, derived: set[str], options: Collection[str]) -> bool:
    if isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
        return bool(_names(node.value) & derived) or _text(node).removeprefix("self.") in options
    if isinstance(node, ast.AugAssign):
        return bool(_names(node.target) & derived)
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in _CHANGING:
        return bool(_names(node.func) & derived)
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call) and _names(node) & derived:
        *owners, function_name = _text(node.value.func).split(".")
        keeps_history = owners[:1] == ["self"] and function_name == "append"
        return not keeps_history and not _REPORTING.fullmatch(function_name)
    return False


def _names(node: ast.AST) -> set[str]:
    return {inner.id for inner in ast.walk(node) if isinstance(inner, ast.Name)}


def _text(node: ast.AST | None) -> str:
    return "" if node is None else ast.unparse(node)
