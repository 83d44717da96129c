"""Looks ahead from a script's loop for a second one, which no round would train."""

import ast
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from types import FrameType

from murmur.protocol.script_warnings import Warn
from murmur.protocol.system.murmur_calls import murmur_calls

from ...task.check_result import Report, warning
from ..link import SecondLoop
from .syntax import functions_in, name_of, statements_at, tree_of

REMEDY = (
    "write one loop over all epochs, and change the optimizer or the frozen layers in it with `if epoch == ...`. For "
    "folds or seeds, start one run for each"
)


def second_loop(place: str = "the script") -> SecondLoop:
    return SecondLoop(f"{place} starts a second training, but a run has only one: {REMEDY}").without_data()


def look_for_second_loop(frames: Sequence[FrameType], findings: Report, *, is_trainer: bool) -> None:
    """Raise SecondLoop if the code after the current loop starts another one, and warn if it may do so.

    Args:
        frames: Those of the script at its loop, the innermost first.
        is_trainer: Whether the innermost one is calling a library's trainer.
    """
    trees = [tree_of(frame) for frame in frames]
    loop_calls = {call for tree in trees for name, call in murmur_calls(tree) if name in ("epochs", "join")}
    functions = functions_in(trees)
    trainer_calls = set[str]()
    if is_trainer and frames:
        calls = (call for statement in statements_at(frames[0])[-1:] for call in _certain_calls([statement]))
        trainer_calls = {ast.unparse(call.func) for call in calls if name_of(call.func) in ("fit", "train")}

    def trains(call: ast.Call, callers: frozenset[str] = frozenset()) -> bool:
        if call in loop_calls or ast.unparse(call.func) in trainer_calls:
            return True
        # Of a method, only that of `self` is known: `model.train()` is not the script's `train`.
        is_own = isinstance(call.func, ast.Name) or name_of(getattr(call.func, "value", call)) == "self"
        name = name_of(call.func)
        if not is_own or name in callers or len(functions.get(name, ())) != 1:
            return False
        return any(trains(inner, callers | {name}) for inner in _certain_calls(functions[name][0].body))

    for frame in frames:
        file = Path(frame.f_code.co_filename).name
        around = statements_at(frame)
        if second := next(filter(trains, _certain_calls(_following(frame, around))), None):
            raise second_loop(f"{file}, line {second.lineno}")

        outer = around[:-1]  # the last is the loop itself, or the call that leads to it
        if repeating := next((node for node in outer if isinstance(node, ast.For | ast.While)), None):
            findings.add(warning(Warn.MAY_TRAIN_AGAIN, f"{file}, line {repeating.lineno}"))


def _following(frame: FrameType, around: Sequence[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements that a frame reaches after its current one, block by block."""
    is_function = bool(around) and isinstance(around[0], ast.FunctionDef)
    parents: list[ast.AST] = [*around] if is_function else [tree_of(frame), *around]
    if isinstance(parents[-1], ast.Return):
        return
    for parent, child in reversed([*pairwise(parents)]):
        for block in (getattr(parent, "body", ()), getattr(parent, "orelse", ())):
            if child in block:
                yield from block[block.index(child) + 1 :]


def _certain_calls(statements: Iterable[ast.stmt]) -> Iterator[ast.Call]:
    """Yield the calls that these statements make whatever the data, up to the first that may leave them."""
    for statement in statements:
        match statement:
            case ast.With(body=body) | ast.Try(body=body):
                yield from _certain_calls(body)
            case (
                ast.For(iter=value)
                | ast.Expr(value=value)
                | ast.Assign(value=value)
                | ast.Return(value=ast.expr() as value)
            ):
                yield from _calls_in(value)
            case _:
                pass
        if not isinstance(statement, ast.FunctionDef | ast.ClassDef) and any(map(_leaves, ast.walk(statement))):
            return


def _calls_in(expression: ast.AST) -> Iterator[ast.Call]:
    if isinstance(expression, ast.Call):
        yield expression
    if not isinstance(expression, ast.IfExp | ast.BoolOp | ast.Lambda):
        for part in ast.iter_child_nodes(expression):
            yield from _calls_in(part)


def _leaves(node: ast.AST) -> bool:
    return isinstance(node, ast.Return) or (isinstance(node, ast.Call) and name_of(node.func) in ("exit", "quit"))
