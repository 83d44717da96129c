"""Writes the code that builds a script's model without the script and its data, for the model's card.

It takes the statements that assign the model, and all that they use. A variable with a plain value becomes that value:

    model = Net(args.hidden, len(classes)).to(device)      class Net(nn.Module): …
                                                           model = Net(64, 3)

The code only counts if its model has the same layers, and gives the same outputs with the weights of a version.
"""

import ast
import inspect
import io
import linecache
import sys
import textwrap
from collections.abc import Callable, Iterator, Mapping
from contextlib import redirect_stderr, redirect_stdout, suppress
from copy import deepcopy
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import nn

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.model_use import MAX_CODE_CHARS

from ...task.error_text import is_task_file
from .frozen_base import LARGEST_SENT_BASE
from .model_tensors import as_module

MAX_BUILT_VALUES = 400_000_000  # a second copy of a larger model may not fit into memory
MAX_LITERAL_CHARS = 200
_SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Lambda)
_LOOKUPS = (ast.Name, ast.Attribute, ast.Subscript, ast.Constant, ast.UnaryOp, ast.USub, ast.Load)


class _NotWritable(Exception):
    """A statement needs something that code can't state, such as a tensor from the data."""


def code_of_model(model: nn.Module, behaves_alike: Callable[[nn.Module], bool]) -> str:
    """Return statements that leave a model like this one in the variable `model`, or "". The script must be paused."""
    values = sum(tensor.numel() for tensor in model.parameters())
    frozen_values = sum(tensor.numel() for tensor in model.parameters() if not tensor.requires_grad)
    if values > MAX_BUILT_VALUES or frozen_values > LARGEST_SENT_BASE:  # a large base must be in memory only once
        return ""
    for frame, variable in _variables_with(model):
        with suppress(Exception):  # the script's own code runs here
            code = _Writer(frame).code_for(variable)
            if len(code) > MAX_CODE_CHARS:
                continue
            built = _built_by(code)
            if repr(built) == repr(model) and behaves_alike(built):
                return code
    return ""


def script_frames() -> Iterator[FrameType]:
    """Yield the frames of the paused script's own files, from the innermost."""
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        file = Path(frame.f_code.co_filename)
        if file.is_file() and is_task_file(file):
            yield frame


def syntax_of(frame: FrameType) -> ast.Module:
    return ast.parse("".join(linecache.getlines(frame.f_code.co_filename)).encode())


class _Writer:
    """Collects the code for one variable of a frame."""

    def __init__(self, frame: FrameType) -> None:
        self._variables = {**frame.f_globals, **frame.f_locals}
        self._assignments = [node for node in _own_nodes(_scope_of(frame)) if _is_before(node, frame.f_lineno)]
        self._imports = set[str]()
        self._definitions: dict[str, str] = {}
        self._statements: dict[int, str] = {}  # by line
        self._included = set[str]()

    def code_for(self, variable: str) -> str:
        self._include_variable(variable)
        statements = [statement for _, statement in sorted(self._statements.items())]
        if variable != "model":
            statements.append(f"model = {variable}")
        parts = ["\n".join(sorted(self._imports)), *self._definitions.values(), "\n".join(statements)]
        return "\n\n".join(filter(None, parts))

    def _include_variable(self, name: str) -> None:
        """Add the statements that assign a variable or its parts, without those that only wrap it, as for DDP."""
        self._included.add(name)
        assignments = [node for node in self._assignments if name in _assigned_variables(node)]
        if not assignments:
            raise _NotWritable(name)

        for assignment in assignments:
            if not _is_wrapping(assignment):
                statement = self._rewritten(assignment, self._variables, bound={name})
                if ast.unparse(statement) != f"{name} = {name}":
                    self._statements[assignment.lineno] = ast.unparse(statement)

    def _rewritten(self, node: ast.AST, variables: Mapping[str, Any], bound: set[str]) -> ast.AST:
        """Return a copy with plain values instead of their variables, and include all else that it uses."""
        bound = bound | set(_bound_names(node))
        rewritten = _Literals(variables, bound).visit(deepcopy(node))
        used = {name.id for name in ast.walk(rewritten) if isinstance(name, ast.Name)}
        for name in sorted((used & variables.keys()) - bound - self._included):
            self._include(name, variables[name], is_in_frame=variables is self._variables)
        return rewritten

    def _include(self, name: str, value: Any, *, is_in_frame: bool) -> None:
        if isinstance(value, ModuleType):
            if _is_own(value) or value.__name__.partition(".")[0] == "murmur":
                raise _NotWritable(name)
            self._imports.add(f"import {value.__name__}" + (f" as {name}" if name != value.__name__ else ""))
        elif inspect.isclass(value) or inspect.isfunction(value):
            self._include_definition(name, value)
        elif is_in_frame:
            self._include_variable(name)
        else:
            raise _NotWritable(name)

    def _include_definition(self, name: str, value: Any) -> None:
        self._included.add(name)
        module = sys.modules[value.__module__]
        if not _is_own(module):
            alias = f" as {name}" if name != value.__name__ else ""
            self._imports.add(f"from {_public_module(value)} import {value.__name__}{alias}")
            return

        (definition,) = ast.parse(textwrap.dedent(inspect.getsource(value)).encode()).body
        code = ast.unparse(self._rewritten(definition, vars(module), bound={value.__name__}))
        self._definitions[name] = code if name == value.__name__ else f"{code}\n{name} = {value.__name__}"


class _Literals(ast.NodeTransformer):
    """Replaces `args.hidden` and `len(classes)` by their values, and `x.to(device)` by `x`, except in functions."""

    def __init__(self, variables: Mapping[str, Any], bound: set[str]) -> None:
        self._variables = variables
        self._bound = bound
        self._is_in_function = False

    def visit(self, node: ast.AST) -> Any:
        self._is_in_function |= isinstance(node, _SCOPES)
        match node:
            case ast.Call(func=ast.Attribute(value=moved, attr="to" | "cuda")) if not self._is_in_function:
                return self.visit(moved)
            case ast.expr() if (literal := self._literal_of(node)) is not None:
                return literal
            case _:
                return self.generic_visit(node)

    def _literal_of(self, node: ast.expr) -> ast.expr | None:
        parts = [*ast.walk(node)]
        names = {part.id for part in parts if isinstance(part, ast.Name)} - {"len"}
        only_reads = all(isinstance(part, _LOOKUPS) or _is_len(part) for part in parts)
        if not names or not only_reads or names & self._bound or not names <= self._variables.keys():
            return None

        with suppress(Exception):  # it has no literal
            expression = compile(ast.Expression(node), "<script>", "eval")
            value = eval(expression, {**self._variables})  # noqa: S307 (it only reads the script's variables)
            text = repr(_plain(value))
            ast.literal_eval(text)
            if len(text) <= MAX_LITERAL_CHARS:
                return ast.parse(text, mode="eval").body
        return None


def _plain(value: Any) -> Any:
    if isinstance(value, torch.device) or (isinstance(value, str) and value.partition(":")[0] == "cuda"):
        return "cpu"
    if isinstance(value, torch.Size):
        return (*value,)
    return value.item() if isinstance(value, np.generic) else value


def _is_len(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "len"


def _variables_with(model: nn.Module) -> Iterator[tuple[FrameType, str]]:
    for frame in script_frames():
        for name, value in [*frame.f_locals.items()]:
            with suppress(OperatorError):
                if isinstance(value, nn.Module) and as_module(value) is model:
                    yield frame, name


def _scope_of(frame: FrameType) -> ast.AST:
    """Return the function that a frame runs, or its file."""
    tree = syntax_of(frame)
    functions = (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef))
    around = [node for node in functions if node.lineno <= frame.f_lineno <= (node.end_lineno or 0)]
    return around[-1] if around else tree


def _own_nodes(scope: ast.AST) -> Iterator[ast.Assign]:
    """Yield the assignments of a function or a file, without those of the functions and classes in it."""
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.Assign):
            yield node
        elif not isinstance(node, _SCOPES):
            yield from _own_nodes(node)


def _is_before(node: ast.Assign, line: int) -> bool:
    return (node.end_lineno or line) < line


def _assigned_variables(assignment: ast.Assign) -> set[str]:
    """Return `model` for `model = …` and for `model.fc = …`."""
    target = assignment.targets[0]
    while isinstance(target, ast.Attribute | ast.Subscript):
        target = target.value
    return {target.id} if isinstance(target, ast.Name) else set()


def _is_wrapping(assignment: ast.Assign) -> bool:
    called = ast.unparse(assignment.value.func) if isinstance(assignment.value, ast.Call) else ""
    return called.rpartition(".")[2] in ("DDP", "DistributedDataParallel", "DataParallel", "compile", "prepare")


def _bound_names(node: ast.AST) -> Iterator[str]:
    for part in ast.walk(node):
        match part:
            case ast.arg(arg=name) | ast.Name(id=name, ctx=ast.Store()):
                yield name
            case _:
                pass


def _is_own(module: ModuleType) -> bool:
    file = getattr(module, "__file__", None)
    return file is not None and is_task_file(Path(file))


def _public_module(value: Any) -> str:
    """Return the shortest name of a module that has a library's class or function."""
    parts = value.__module__.split(".")
    names = (".".join(parts[:length]) for length in range(1, len(parts) + 1))
    return next(name for name in names if getattr(sys.modules[name], value.__name__, None) is value)


def _built_by(code: str) -> nn.Module:
    variables: dict[str, Any] = {"__name__": "__main__"}
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        exec(compile(code, "<model card>", "exec"), variables)
    return variables["model"]
