"""Creates the optimizer and the schedulers that a task defines, from any of the forms that scripts return."""

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from murmur.protocol.errors import OperatorError
from murmur.protocol.optimizers import ELEMENTWISE, REFUSED
from murmur.protocol.system.callables import signature_of

from ..model.meta_model import build_without_weights
from ..session import Session
from ..task.script_members import PARAMETER_NAMES, optimizer_of
from ..task.task import Task
from .task_schedule import Scheduler

_CUSTOM_LOOP = "use it in a task's train(context): see docs/custom-loops.md"
_FORMS = "return an optimizer, or an optimizer and a scheduler"


@dataclass(frozen=True, kw_only=True, slots=True)
class TaskOptimizer:
    """A task's new optimizer, with its schedulers."""

    optimizer: Optimizer
    schedulers: tuple[Scheduler, ...]

    @property
    def name(self) -> str:
        return type(self.optimizer).__name__

    @property
    def is_from_torch(self) -> bool:
        return type(self.optimizer) is getattr(torch.optim, self.name, None)

    @property
    def rates(self) -> list[float]:
        """Each group's learning rate without a schedule. It is 0 if the optimizer chooses it itself."""
        groups = self.optimizer.param_groups
        return [float(group.get("max_lr", group.get("initial_lr", group.get("lr"))) or 0) for group in groups]

    @property
    def lr(self) -> float:
        """The rate that `train.lr` stands for: the highest."""
        return max(self.rates)


def session_optimizer(session: Session) -> TaskOptimizer:
    """Return the task's optimizer for this rank's parameters. The task must define one.

    Raises:
        OperatorError: Murmur's loop can't use it.
    """
    if not session.mesh.splits_model:
        return create_optimizer(session.task, session.module)

    whole_model = build_without_weights(session.task)
    created = create_optimizer(session.task, whole_model)
    _replace_parameters(created.optimizer, whole_model, session.model.shared)
    return created


def require_elementwise(created: TaskOptimizer) -> None:
    """Raise OperatorError unless the optimizer is known to work with the parts of a split model."""
    if not created.is_from_torch or created.name not in ELEMENTWISE:
        raise OperatorError(
            f"the task's {created.name} may look at whole weights, of which each process has a part: set "
            'train.optimizer, for example to "AdamW", or set parallel.shard, tensor and pipeline to 1'
        ).without_data()


def create_optimizer(task: Task, model: nn.Module) -> TaskOptimizer:
    """Return the task's optimizer for a whole model. The task must define one.

    Raises:
        OperatorError: The task returns anything else than one optimizer for this model, and schedulers.
    """
    create = optimizer_of(task)
    assert create is not None, "callers ask `optimizer_of` first"
    parts = [*_flatten(create(*_arguments(create, model)))]
    optimizers = [part for part in parts if not isinstance(part, Scheduler)]
    if len(optimizers) != 1:
        remedy = "give one optimizer several parameter groups, or write train(context)" if optimizers else _FORMS
        raise OperatorError(
            f"the task defines {len(optimizers)} optimizers, and Murmur's loop steps one: {remedy}"
        ).without_data()

    [optimizer] = optimizers
    name = type(optimizer).__name__
    if name in REFUSED or _required_arguments(optimizer.step):
        raise OperatorError(f"Murmur's loop can't step the task's {name}: {_CUSTOM_LOOP}").without_data()

    if not _optimizes(optimizer, model):  # without an argument, the task may have used another copy of its model
        _replace_parameters(optimizer, _held_copy(task, optimizer, model), dict(model.named_parameters()))
    return TaskOptimizer(optimizer=optimizer, schedulers=tuple(part for part in parts if isinstance(part, Scheduler)))


def _arguments(create: Callable[..., Any], model: nn.Module) -> tuple[Any, ...]:
    """Return what the task's function takes: the model, its parameters, or nothing."""
    required = _required_arguments(create)
    if len(required) > 1:
        raise OperatorError(
            f"the task's optimizer gets only the model: give {', '.join(required[1:])} a default"
        ).without_data()

    first_name = next(iter(signature_of(create).parameters), "")
    if first_name in PARAMETER_NAMES:
        return ([*model.parameters()],)
    return (model,) if required or first_name == "model" else ()


def _required_arguments(function: Callable[..., Any]) -> list[str]:
    variadic = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    return [
        name
        for name, parameter in signature_of(function).parameters.items()
        if parameter.default is parameter.empty and parameter.kind not in variadic and name != "self"
    ]


def _flatten(value: Any) -> Iterator[Any]:
    """Yield the optimizers and the `Scheduler`s in lists, tuples and Lightning's dicts."""
    if isinstance(value, Mapping) and "optimizer" in value:
        yield from _flatten(value["optimizer"])
        scheduler = value.get("lr_scheduler", value.get("scheduler"))
        if scheduler is not None and not isinstance(scheduler, Mapping | Sequence):
            scheduler = {**value, "scheduler": scheduler}  # its settings may be next to it
            del scheduler["optimizer"]
        yield from _flatten(scheduler)
    elif isinstance(value, Mapping) and "scheduler" in value:
        yield Scheduler.of(value["scheduler"], value)
    elif isinstance(value, list | tuple):
        for part in value:
            yield from _flatten(part)
    elif hasattr(value, "param_groups"):
        yield value
    elif hasattr(value, "step") and hasattr(value, "optimizer"):
        yield Scheduler.of(value, {})
    elif value is not None:
        raise OperatorError(f"the task's optimizer gave a {type(value).__name__}: {_FORMS}").without_data()


def _optimizes(optimizer: Optimizer, model: nn.Module) -> bool:
    """Return whether all of the optimizer's parameters that train are the model's."""
    model_ids = {*map(id, model.parameters())}
    parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
    return all(id(parameter) in model_ids for parameter in parameters if parameter.requires_grad)


def _held_copy(task: Task, optimizer: Optimizer, model: nn.Module) -> nn.Module:
    """Return the copy of the model among the task's attributes whose parameters the optimizer has."""
    attributes = [task, *getattr(task, "__dict__", {}).values()]
    modules = (module for value in attributes if isinstance(value, nn.Module) for module in value.modules())
    names = dict(model.named_parameters()).keys()
    for module in modules:
        if dict(module.named_parameters()).keys() == names and _optimizes(optimizer, module):
            return module
    raise OperatorError(
        "the task's optimizer has parameters that are not those of the model that trains: define "
        "optimizer(self, model), and use only model.parameters()"
    )


def _replace_parameters(optimizer: Optimizer, original: nn.Module, replacements: Mapping[str, Tensor]) -> None:
    """Give a new optimizer the replacements of the same names, and remove the parameters that have none."""
    named = original.named_parameters(remove_duplicate=False)
    by_id = {id(parameter): replacements[name] for name, parameter in named if name in replacements}
    for group in optimizer.param_groups:
        group["params"] = [by_id[id(parameter)] for parameter in group["params"] if id(parameter) in by_id]
        group.pop("param_names", None)
    optimizer.state.clear()
