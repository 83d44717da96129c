"""Looks ahead from a script's loop over epochs to its loop over batches, to tell at the start what `auto` can do."""

import ast
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import NamedTuple

import numpy as np
from torch import Tensor
from torch.utils.data import DataLoader

from ...data.sources import is_map_style
from .own_loaders import has_batches
from .syntax import functions_in, key_of, name_of, names_in, statements_at, tree_of, with_called_functions
from .training_data import count_examples, named_parts

_WRAPPERS = ("enumerate", "tqdm", "iter")
_OWN_LENGTH = ("range", "trange", "zip", "islice", "cycle", "split", "chunk", "list")  # a longer loader changes nothing
_JOINS = ("join", "Join", "join_uneven_inputs")


class LoopShape(NamedTuple):
    """The fields of the same names in `OwnLoop`."""

    whole_epochs: bool = False
    is_repeated: bool = True
    place: str = ""


def shape_of_loop(frame: FrameType, data: object, examples: int) -> LoopShape:
    """Read the file of the frame that has reached `murmur.epochs`. What other files do is assumed to be ordinary."""
    tree = tree_of(frame)
    around = statements_at(frame)
    functions = {name: [each for each in found if each not in around] for name, found in functions_in([tree]).items()}
    epoch_loops = [node for node in around if isinstance(node, ast.For | ast.While)][-1:]
    blocks = with_called_functions((statement for loop in epoch_loops for statement in loop.body), functions)
    nodes = [node for block in blocks for node in ast.walk(block)]
    loops = [node for node in nodes if isinstance(node, ast.For | ast.While) and _calls(node, "backward", functions)]

    variables = frame.f_globals | dict(frame.f_locals)
    creates_loader = any(isinstance(node, ast.Call) and name_of(node.func) == "DataLoader" for node in nodes)
    named_loaders = [*filter(has_batches, named_parts(data))]
    has_loader = bool(named_loaders) or creates_loader or _has_loader_of(examples, variables.values())
    has_one_loader = has_loader and len(named_loaders) <= 1
    if not loops:  # it trains on all rows at once, or in another file
        return LoopShape(whole_epochs=not has_one_loader)

    over_loader = [loop for loop in loops if isinstance(loop, ast.For) and _may_be_loader(loop.iter, variables)]
    if not has_one_loader or not over_loader:
        return LoopShape(whole_epochs=True, is_repeated=False, place=_place(frame, loops[0]))

    loop = over_loader[0]
    has_limit = not names_that_end(loop).isdisjoint({index_of(loop), *_counters_from_zero(nodes)})
    if has_limit or _has_join(tree) or not _calls(loop, "step", functions):
        return LoopShape(whole_epochs=True, place=_place(frame, loop))
    return LoopShape()


def index_of(loop: ast.For | ast.While) -> str:
    """Return the `i` of `for i, batch in enumerate(loader)`, or ""."""
    if isinstance(loop, ast.While) or not isinstance(loop.target, ast.Tuple):
        return ""
    calls = (node for node in ast.walk(loop.iter) if isinstance(node, ast.Call))
    return name_of(loop.target.elts[0]) if any(name_of(call.func) == "enumerate" for call in calls) else ""


def names_that_end(loop: ast.For | ast.While) -> set[str]:
    """Return the names on which it depends whether the loop is left early."""
    branches = (node for node in ast.walk(loop) if isinstance(node, ast.If))
    leaving = (branch for branch in branches if any(isinstance(each, ast.Break | ast.Return) for each in branch.body))
    return {name for branch in leaving for name in names_in(branch.test)}


def _counters_from_zero(nodes: Iterable[ast.AST]) -> Iterator[str]:
    """Yield the variables that an epoch sets to 0, unlike a counter of the whole run."""
    for node in nodes:
        if isinstance(node, ast.Assign) and isinstance(node.value, ast.Constant) and node.value.value == 0:
            yield from map(key_of, node.targets)


def _calls(loop: ast.AST, name: str, functions: Mapping[str, Sequence[ast.FunctionDef]]) -> bool:
    nodes = (node for block in with_called_functions([loop], functions) for node in ast.walk(block))
    return any(isinstance(node, ast.Call) and name_of(node.func) == name for node in nodes)


def _may_be_loader(iterable: ast.expr, variables: Mapping[str, object]) -> bool:
    match iterable:
        case ast.Call(func=function, args=[inner, *_]) if name_of(function) in _WRAPPERS:
            return _may_be_loader(inner, variables)
        case ast.Call(func=function):
            return name_of(function) not in _OWN_LENGTH
        case ast.Name(id=name):
            return not issubclass(type(variables.get(name)), list | tuple | range | Tensor | np.ndarray)
        case _:
            return not isinstance(iterable, ast.List | ast.Tuple | ast.ListComp)


def _has_loader_of(examples: int, values: Iterable[object]) -> bool:
    loaders = (value for value in _with_members(values) if issubclass(type(value), DataLoader))
    return any(is_map_style(vars(loader).get("dataset")) and count_examples(loader) == examples for loader in loaders)


def _with_members(values: Iterable[object]) -> Iterator[object]:
    for value in values:
        yield from value.values() if type(value) is dict and "train" in value else (value,)


def _has_join(tree: ast.Module) -> bool:
    """Return whether processes may have uneven inputs, and so can't pause at the same batch."""
    contexts = (node.context_expr for node in ast.walk(tree) if isinstance(node, ast.withitem))
    return any(isinstance(context, ast.Call) and name_of(context.func) in _JOINS for context in contexts)


def _place(frame: FrameType, loop: ast.stmt) -> str:
    file = re.sub(r"[^\w .-]", "_", Path(frame.f_code.co_filename).name)[-100:]
    return f"{file}, line {loop.lineno}"
