"""Observes which of a task's attributes a call changes, whatever the task's code looks like."""

from collections import deque
from collections.abc import Callable, Collection
from types import SimpleNamespace
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.utils.data import Dataset

from ..compute.snapshot import GENERATORS, Snapshot, Variables, mutable_parts, within_limit
from ..task.task import Task, optional
from .state import BATCH_MEMBERS, namespaces_of

# Anything larger is taken for data. A simulation observes each of its clients, and they may all hold all data.
MAX_VALUES = 10_000  # in the tensors and arrays of one attribute
MAX_MEMBERS = 32  # of a container
_CONTAINERS = (dict, list, tuple, set, deque)
_VALUES = (SimpleNamespace, Tensor, np.ndarray, *GENERATORS)


def observe_state(task: Task, call: Callable[[], object]) -> frozenset[str]:
    """Make a call once or twice. Return the attributes that it changes each time, and restore these.

    What only the first call changes is a set-up, such as loading a file, and stays.
    """
    before = TaskAttributes(task)
    call()
    if not before.changed():
        return frozenset()

    after_set_up = TaskAttributes(task)
    call()
    names = frozenset(after_set_up.changed())
    before.restore(names)
    return names


class TaskAttributes:
    """The state of a task's attributes: numbers, small containers and tensors, and objects of its own file's classes.

    Modules and data sets have their own states. Objects of libraries, such as connections, are left alone.
    """

    def __init__(self, task: Task) -> None:
        methods = [optional(task, name) for name in BATCH_MEMBERS]
        self._namespaces = [(namespace, {*namespace}) for namespace in namespaces_of(task, methods)]
        own_files = {type(getattr(method, "__self__", task)).__module__ for method in methods}

        def is_left_alone(value: Any) -> bool:
            kind = type(value)
            if issubclass(kind, (nn.Module, nn.Parameter, Dataset)):
                return True
            if issubclass(kind, _CONTAINERS):
                return len(value) > MAX_MEMBERS
            return not issubclass(kind, _VALUES) and kind.__module__ not in own_files

        self._snapshots: list[tuple[str, Snapshot]] = []
        for namespace, _ in self._namespaces:
            for name, value in namespace.items():
                contents = within_limit(mutable_parts([value], skip=is_left_alone), MAX_VALUES)
                self._snapshots.append((name, Snapshot([Variables(namespace, frozenset({name})), *contents])))

    def changed(self) -> set[str]:
        """Return the names of those that are new or have changed. A list is taken for a record, and does not count."""
        new_names = {name for namespace, names in self._namespaces for name in namespace.keys() - names}
        return new_names | {
            name for name, snapshot in self._snapshots if any(type(part) is not list for part in snapshot.changed())
        }

    def restore(self, only: Collection[str] | None = None) -> None:
        """Restore all attributes, or only those with these names."""
        for namespace, names in self._namespaces:
            for name in namespace.keys() - names:
                if only is None or name in only:
                    del namespace[name]
        for name, snapshot in self._snapshots:
            if only is None or name in only:
                snapshot.restore()
