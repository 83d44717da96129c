"""Removes from a profile what the task may have computed from its data.

`DataLoader(rows, batch_size=16)` is the same at every site. `DataLoader(rows, batch_size=len(rows))` is not, and
would reveal a count. So a number or a name only counts if it is written in the task's code.
"""

import ast
from collections.abc import Iterable, Iterator
from pathlib import Path

from murmur.protocol.optimizers import OPTIMIZERS
from murmur.protocol.recipes.choices import DEFAULTS
from murmur.protocol.recipes.profile import MAX_REPORTED_METRICS, TaskProfile, TaskReport
from murmur.protocol.task_references import FLOWER

from ..flower.project import app_files
from ..task.task_code import code_files

_MEASURING_FUNCTIONS = ("metrics", "scores", "evaluate")
# By function: the position and the name of an argument that is often given without its name.
_POSITIONAL = {"DataLoader": (1, "batch_size"), "range": (0, "epochs"), **dict.fromkeys(OPTIMIZERS, (1, "lr"))}


def for_all_sites(profile: TaskProfile, reference: str, options: Iterable[object]) -> TaskProfile:
    """Leave the rate and the batches to each site, unless the code or one of the `options` states them."""
    optimizer = profile.optimizer
    loader = profile.loader
    if not optimizer and not loader:
        return profile

    code = _Code(reference)
    options = [*options]
    if optimizer and optimizer.lr not in (*code.values_of("lr"), *code.values_of("max_lr"), *options):
        optimizer = optimizer.model_copy(update={"lr": 0.0})
    if loader and loader.batch_size not in (*code.values_of("batch_size"), *options):
        loader = loader.model_copy(update={"batch_size": 0})
    if loader and loader.drop_last not in code.values_of("drop_last"):
        loader = loader.model_copy(update={"drop_last": False})
    return profile.model_copy(update={"optimizer": optimizer, "loader": loader})


def site_report(profile: TaskProfile, reference: str) -> TaskReport:
    """Return what a site may tell the coordinator about its task."""
    code = _Code(reference)
    written_metrics = {*DEFAULTS["metrics"], *code.metric_names()}
    metrics = tuple(name for name in profile.metrics if name in written_metrics)

    loop = profile.loop
    is_written_loop = loop is not None and loop.length in (None, *code.values_of("epochs"))
    written = {"metrics": metrics, "loop": loop if is_written_loop else None, "use": None, "model_code": ""}
    return whole_report(profile.model_copy(update=written), reference)


def whole_report(profile: TaskProfile, reference: str) -> TaskReport:
    """Return what a site may tell the coordinator if all sites have the same."""
    profile = for_all_sites(profile, reference, options=())
    return TaskReport(
        kind=profile.kind,
        has_read_data=profile.has_read_data,
        metrics=profile.metrics[:MAX_REPORTED_METRICS],
        optimizer=profile.optimizer and profile.optimizer.model_copy(update={"options": {}}),
        loader=profile.loader,
        loop=profile.loop,
        use=profile.use,
        model_code=profile.model_code,
    )


class _Code:
    """The syntax of a task's files."""

    def __init__(self, reference: str) -> None:
        files = code_files(reference) or _files_of_app(reference)
        self._nodes = [node for file in files for node in ast.walk(ast.parse(file.read_bytes()))]
        self._bindings = [binding for node in self._nodes for binding in _bindings(node)]

    def values_of(self, name: str) -> list[object]:
        """Return the constants of the arguments and variables with this name; none if any of them is computed."""
        constants: list[object] = []
        names = [name]
        for current in names:  # the list grows, as from `lr=RATE` to `RATE = 0.1`
            for value in (value for bound, value in self._bindings if bound == current):
                if isinstance(value, ast.Constant):
                    constants.append(value.value)
                elif not _name_of(value):
                    return []
                elif _name_of(value) not in names:
                    names.append(_name_of(value))
        return constants

    def metric_names(self) -> Iterator[object]:
        """Yield the keys that the task's measuring functions write whatever the data is: outside of any branch."""
        for function in self._nodes:
            if not isinstance(function, ast.FunctionDef) or function.name not in _MEASURING_FUNCTIONS:
                continue
            if sum(isinstance(node, ast.Return) for node in ast.walk(function)) > 1:
                continue
            for statement in function.body:
                if isinstance(statement, ast.Assign | ast.Return) and isinstance(statement.value, ast.Dict):
                    yield from (key.value for key in statement.value.keys if isinstance(key, ast.Constant))


def _bindings(node: ast.AST) -> Iterator[tuple[str | None, ast.expr]]:
    """Yield each name to which a node gives a value, with that value."""
    match node:
        case ast.keyword(arg=name, value=value):
            yield name, value
        case ast.Assign(targets=targets, value=value):
            yield from ((_name_of(target), value) for target in targets)
        case ast.AnnAssign(target=target, value=ast.expr() as value):
            yield _name_of(target), value
        case ast.arguments(args=parameters, defaults=defaults):
            names = (parameter.arg for parameter in reversed(parameters))
            yield from zip(names, reversed(defaults), strict=False)
        case ast.Call(func=function, args=arguments) if _name_of(function) in _POSITIONAL:
            position, name = _POSITIONAL[_name_of(function)]
            yield from ((name, value) for value in arguments[position : position + 1])
        case _:
            pass


def _name_of(node: ast.expr) -> str:
    """Return "lr" for `lr` and for `self.lr`, and "" for any other kind of expression."""
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""


def _files_of_app(reference: str) -> list[Path]:
    return app_files(Path(reference.removeprefix(FLOWER))) if reference.startswith(FLOWER) else []
