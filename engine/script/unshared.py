"""Finds the usual ways in which a script derives codes or a scale from its own data without scikit-learn."""

import ast
from collections import defaultdict
from collections.abc import Iterator

from murmur.protocol.system.murmur_calls import murmur_calls

from ..task.check_result import CheckResult, yellow

_PER_EXAMPLE = ("__getitem__", "__call__", "forward")  # scaling an image by its own spread needs no sharing
_NAMES_IN_DATA = {"set", "unique", "Counter", "value_counts", "listdir"}

_CATEGORIES = (
    "codes its own categories",
    "first write df[c] = pd.Categorical(df[c], murmur.shared(sorted(df[c].dropna().unique()), c)), and use its codes",
)
_VOCABULARY = (
    "numbers its own vocabulary or classes",
    "number murmur.shared(Counter(words)) or murmur.shared(sorted(set(labels))) instead, with the label of every row",
)
_SCALE = (
    "scales by its own statistics",
    "write murmur.shared(x.mean(0)) and murmur.shared(x.std(0)), or likewise for min and max",
)


def unshared_values(file_name: str, tree: ast.Module) -> Iterator[CheckResult]:
    """Yield a warning about the first line of each kind."""
    origins = _Origins(tree)
    first_lines: dict[tuple[str, str], int] = {}
    for node in _outside_of_examples(tree):
        if isinstance(node, ast.expr | ast.stmt) and (kind := _kind_of(node, origins)):
            first_lines.setdefault(kind, node.lineno)
    for (action, remedy), line in first_lines.items():
        yield yellow(
            "data", f"{file_name}, line {line}: each site {action}, so the sites may mean different things", remedy
        )


class _Origins:
    """Follows a file's variables, by their names alone, to the functions from which their values come."""

    def __init__(self, tree: ast.Module) -> None:
        self._shared_calls = {call for name, call in murmur_calls(tree) if name == "shared"}
        self._values = defaultdict[str, list[ast.expr]](list)
        for node in ast.walk(tree):
            match node:
                case ast.Assign(targets=[target, *_], value=value) | ast.For(target=target, iter=value):
                    for variable in target.elts if isinstance(target, ast.Tuple) else [target]:
                        self._values[_name_of(variable)].append(value)
                case _:
                    pass
        self._values.pop("", None)
        self.shares_anything = bool(self._shared_calls)
        self.fixes_categories = any(_name_of(node) in ("Categorical", "CategoricalDtype") for node in ast.walk(tree))
        self.fixes_columns = self.shares_anything and any(_name_of(node) == "reindex" for node in ast.walk(tree))

    def functions(self, node: ast.AST, assignments: int = 3) -> set[str]:
        """Return those that an expression calls, also through so many assignments, but not within `murmur.shared`."""
        if node in self._shared_calls:
            return set()
        called = {_name_of(node.func)} if isinstance(node, ast.Call) else set[str]()
        for child in ast.iter_child_nodes(node):
            called |= self.functions(child, assignments)

        values = self._values.get(_name_of(node), []) if assignments else []
        if self._shared_calls.isdisjoint(values):
            for value in values:
                called |= self.functions(value, assignments - 1)
        return called


def _kind_of(node: ast.AST, origins: _Origins) -> tuple[str, str] | None:
    match node:
        case ast.Attribute(attr="factorize"):
            return _CATEGORIES
        case ast.Attribute(attr="codes", value=ast.Call(args=[_], keywords=[])):
            return _CATEGORIES
        case ast.Attribute(attr="codes", value=ast.Attribute(attr="cat")) if not origins.fixes_categories:
            return _CATEGORIES
        case ast.Attribute(attr="get_dummies") if not (origins.fixes_categories or origins.fixes_columns):
            return _CATEGORIES
        case ast.DictComp(generators=[ast.comprehension(iter=ast.Call(func=ast.Name(id="enumerate")) as names)]):
            return _VOCABULARY if origins.functions(names) & _NAMES_IN_DATA else None
        case ast.For(target=ast.Tuple(elts=[ast.Name(id=number), _]), iter=ast.Call(func=ast.Name(id="enumerate"))):
            stores_number = any(_stores(statement, number) for statement in node.body)
            return _VOCABULARY if stores_number and origins.functions(node.iter) & _NAMES_IN_DATA else None
        case ast.Assign(targets=[ast.Subscript(value=table, slice=word)]) if _stores(
            node, f"len({ast.unparse(table)})"
        ):
            is_own = not origins.shares_anything or origins.functions(word) & {"Counter", "set", "unique"}
            return _VOCABULARY if is_own else None
        case (
            ast.BinOp(op=ast.Div(), left=ast.BinOp(op=ast.Sub()), right=scale)
            | ast.AugAssign(op=ast.Div(), value=scale)
        ):
            functions = origins.functions(scale, assignments=1)
            return _SCALE if functions & {"std", "nanstd"} or functions >= {"min", "max"} else None
        case _:
            return None


def _stores(statement: ast.stmt, value: str) -> bool:
    """Return whether it is `table[key] = value`, perhaps with an offset."""
    if not isinstance(statement, ast.Assign) or not isinstance(statement.targets[0], ast.Subscript):
        return False
    return ast.unparse(statement.value).partition(" + ")[0] == value


def _outside_of_examples(node: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(node):
        if not (isinstance(child, ast.FunctionDef) and child.name in _PER_EXAMPLE):
            yield child
            yield from _outside_of_examples(child)


def _name_of(node: ast.AST) -> str:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
        case _:
            return ""
