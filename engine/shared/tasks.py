"""Lets a task call `murmur.shared` in its `data`."""

import ast
import inspect
import sys
from collections.abc import Sequence
from copy import copy
from functools import lru_cache
from pathlib import Path
from typing import Any, cast

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.murmur_calls import murmur_calls
from murmur.protocol.tensors import read_layout

from ..compute.code_names import names_in
from ..compute.devices import default_device
from ..compute.randomness import seeded_for_data
from ..task.check_result import log_finding, yellow
from ..task.kind import is_script
from ..task.task import task_imports
from ..task.task_code import code_files
from .calls import current_values
from .name_table import Integers
from .summands import NO_HISTORY, History, Sharer, Summand
from .values import Sites, Values

_SHARER = "_murmur_sharer"  # an attribute of a task
NOT_IN_DATA = yellow(
    "data", "the task's code calls murmur.shared, but its data(\"train\") doesn't", "move the call there"
)


def sharer_of(task: Any, client: str = "") -> Sharer | None:
    """Return what handles the shared values of a task or a script, or None for a task whose code has none.

    Args:
        client: The site's name, from which a task's `data` gets its seed. Only the first call's counts.
    """
    if is_script(task):
        return cast(Sharer, task)
    if not hasattr(task, _SHARER) and _calls_shared(type(task)):
        sharer = _TaskSharer(task, client)
        vars(task).update({_SHARER: sharer, "data": sharer.data})
    return getattr(task, _SHARER, None)


def values_of(task: Any) -> str:
    """Return a task's shared values, for the header of its first model."""
    sharer = sharer_of(task)
    return sharer.shared_values() if sharer else ""


def use_values_in(version: Path, task: Any) -> bool:
    """Give a task the shared values of a version, and return whether it had others."""
    sharer = sharer_of(task)
    return sharer is not None and sharer.use_values(read_layout(version).shared)


class _SumIsMissing(BaseException):
    """Ends a task's `data`, which can't wait. Its `except Exception` does not catch this."""

    def __init__(self, summand: Summand) -> None:
        self.summand = summand


class _TaskSharer:
    """A task's values. To compute them, a copy of the task reads its data again for each sum."""

    def __init__(self, task: Any, client: str) -> None:
        self._task = task
        self._unused_task = copy(task)
        self._client = client
        self._values: str | None = None
        self._were_used = False

    def data(self, split: str, *arguments: Any, **options: Any) -> Any:
        """Stand in for the task's `data`."""
        values = Values(self.shared_values())
        if split != "train":
            values.complete()
        dataset = _read(self._task, values, split, *arguments, **options)

        self._were_used |= values.was_called
        if split == "train" and self._values and not self._were_used:
            raise OperatorError(
                "the task has kept its data from before it got the shared values: call murmur.shared in each "
                'data("train"), outside of any cache'
            ).without_data()
        return dataset

    def shared_values(self) -> str:
        if self._values is None:
            values = Values(None)
            self._values = self._compute(values)
            for finding in values.warnings() if self._values else [NOT_IN_DATA]:
                log_finding(finding)
        return self._values

    def use_values(self, values: str | None) -> bool:
        had_others = self._values not in (None, values)
        self._values = values
        if had_others:
            self._were_used = False
        return had_others

    def next_summand(
        self, given: str, totals: Sequence[Integers], min_people: int, history: History = NO_HISTORY
    ) -> Summand:
        known_totals = iter(totals)

        def add(summand: Summand) -> Integers:
            total = next(known_totals, None)
            if total is None:
                raise _SumIsMissing(summand)
            return total

        values = Values(given, Sites(add, min_people, history))
        try:
            return Summand.of_result(self._compute(values), str(values.columns))
        except _SumIsMissing as missing:
            return missing.summand

    def _compute(self, values: Values) -> str:
        with task_imports(self._task), seeded_for_data(self._client, "train", default_device()):
            _read(copy(self._unused_task), values, "train")
        return str(values)


def _read(task: Any, values: Values, *arguments: Any, **options: Any) -> Any:
    token = current_values.set(values)
    try:
        with values.watching_fits():
            return type(task).data(task, *arguments, **options)
    finally:
        current_values.reset(token)


@lru_cache(maxsize=64)
def _calls_shared(task_class: type) -> bool:
    """Look for the call in a task's methods, which may be in a notebook, and in its files."""
    if task_class.__module__.startswith("murmur.") or not hasattr(task_class, "data"):
        return False
    methods = inspect.getmembers_static(task_class, inspect.isfunction)
    callers = {name for name, method in methods if {"murmur", "shared"} <= names_in(method.__code__)}

    file = getattr(sys.modules.get(task_class.__module__), "__file__", None)
    sources = [path.read_bytes() for path in code_files(file)] if file else []
    trees = (ast.parse(source) for source in sources if b"shared" in source)
    has_call = any(name == "shared" for tree in trees for name, _ in murmur_calls(tree)) if sources else bool(callers)
    if has_call and (misplaced := callers & {"__init__", "model"}):
        raise OperatorError(f"the task calls murmur.shared in {min(misplaced)}(): move that to data()").without_data()
    return has_call
