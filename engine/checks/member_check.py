"""Finds members that a script would use as its optimizer, scheduler or collate function, and that Murmur doesn't."""

import inspect
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn

from murmur.protocol.errors import OperatorError

from ..compute.code_names import names_in
from ..task.check_result import CheckResult, yellow
from ..task.kind import TaskKind, kind_of
from ..task.script_members import LIBRARIES, collate_of, optimizer_of, probably_meant
from ..task.task import Task
from .task_trial import TaskTrial

_REMEDIES = {
    "optimizer": "define optimizer(self, model), which returns a new optimizer",
    "scheduler": "return the optimizer and the scheduler from optimizer(self, model)",
    "collate": "name it collate",
}


def check_members(trial: TaskTrial) -> Iterator[CheckResult]:
    yield from unused_members(trial.task)
    if kind_of(trial.task) is TaskKind.PLAIN and not trial.job.train.sets("optimizer"):
        _refuse_model_optimizer(trial.task, trial.session.module)


def unused_members(task: Task) -> Iterator[CheckResult]:
    """Warn about each such member that the task's own code doesn't use either. Options, such as strings, are fine."""
    if kind_of(task) is not TaskKind.PLAIN:
        return
    members = _own_members(task)
    functions = {name: value for name, value in members.items() if inspect.isfunction(value)}
    # A constructor also names the attributes that it only assigns.
    used_names = {used for name, value in functions.items() if name != "__init__" for used in names_in(value.__code__)}
    used_names |= functions.keys() & names_in(functions["__init__"].__code__) if "__init__" in functions else set()
    is_defined = {"optimizer": optimizer_of(task) is not None, "collate": collate_of(task) is not None}

    for name, value in members.items():
        is_code = callable(value) or isinstance(value, torch.optim.Optimizer | torch.optim.lr_scheduler.LRScheduler)
        meaning = probably_meant(name) if is_code and name not in used_names else ""
        if meaning and not is_defined.get(meaning):
            yield yellow("task", f"the task's {name} is not used", _REMEDIES[meaning])


def _refuse_model_optimizer(task: Task, module: nn.Module) -> None:
    if optimizer_of(task) is None and "configure_optimizers" in _own_members(module):
        raise OperatorError(
            "the model has configure_optimizers, but the task would train it with SGD: give the task "
            "`def optimizer(self, model): return model.configure_optimizers()`"
        ).without_data()


def _own_members(value: object) -> dict[str, Any]:
    """Return an object's attributes and those of its classes, except for the classes of libraries."""
    members: dict[str, Any] = {}
    for owner in reversed(type(value).__mro__):
        if owner.__module__.partition(".")[0] not in LIBRARIES:
            members |= {name: getattr(member, "__func__", member) for name, member in vars(owner).items()}
    return getattr(value, "__dict__", {}) | members
