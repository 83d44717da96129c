"""Finds layers that may train in another mode than the task's author has set.

The engine calls `train()` on the model, as a script does. Then it puts the layers with frozen buffers in evaluation
mode, because their changes could not be sent.
"""

from collections.abc import Sequence

from torch import nn

from ..task.check_result import CheckResult, log_finding, yellow
from ..task.task import Task
from .files import roles_of
from .tensor_roles import local_of, modules_with_frozen_buffers


def mode_warnings(module: nn.Module, frozen_layers: Sequence[nn.Module]) -> list[CheckResult]:
    """Return a warning if `train()` undoes an `eval()` in the task's `model()`.

    Args:
        module: The model as `model()` returned it. Its modes are the same afterwards.
        frozen_layers: The layers that the engine keeps in evaluation mode.
    """
    chosen = _chosen_for_evaluation(module).difference(frozen_layers)
    undone = chosen & _layers_that_train(module) if chosen else chosen
    affected = [(name, layer) for name, layer in module.named_modules() if layer in undone and _depends_on_mode(layer)]
    if not affected:
        return []

    name, layer = affected[0]
    others = f", and {len(affected) - 1} more" if len(affected) > 1 else ""
    problem = (
        f"model() puts the layer {name!r} ({type(layer).__name__}{others}) in evaluation mode, but Murmur calls "
        "train() on the model, which undoes that"
    )
    remedy = (
        "to keep the mode, override the model's train() so that it calls eval() on the layer. Otherwise, remove "
        "eval() from model()"
    )
    return [yellow("model", problem, remedy)]


def log_mode_warnings(task: Task, module: nn.Module) -> None:
    """Log the warnings that the sites will get, for whoever starts a run and can't read their logs."""
    has_buffers = next(module.buffers(), None) is not None  # without any, there is no need to hash a frozen base
    frozen_layers = modules_with_frozen_buffers(module, roles_of(module, local_of(task))) if has_buffers else []
    for warning in mode_warnings(module, frozen_layers):
        log_finding(warning)


def _chosen_for_evaluation(module: nn.Module) -> set[nn.Module]:
    """Return the layers that `model()` has singled out for evaluation mode.

    That excludes a model that is in this mode as a whole, and parts from `from_pretrained`, which returns them so.
    """
    if not module.training:
        return set()

    chosen = {layer for layer in module.modules() if not layer.training}
    for part in [*chosen]:
        if hasattr(type(part), "from_pretrained"):
            chosen.difference_update(part.modules())
    return chosen


def _layers_that_train(module: nn.Module) -> set[nn.Module]:
    """Return the layers that the model's own `train()` puts in training mode."""
    modes = {layer: layer.training for layer in module.modules()}
    module.train()
    training = {layer for layer in modes if layer.training}
    for layer, mode in modes.items():
        layer.training = mode
    return training


def _depends_on_mode(layer: nn.Module) -> bool:
    """Return whether the layer itself computes something else in training than in evaluation."""
    if isinstance(layer, nn.modules.batchnorm._NormBase):  # pyright: ignore[reportPrivateUsage]: all its kinds
        return layer.track_running_stats
    if isinstance(layer, nn.modules.dropout._DropoutNd):  # pyright: ignore[reportPrivateUsage]: all its kinds
        return layer.p > 0
    if isinstance(layer, nn.RNNBase | nn.MultiheadAttention):
        return layer.dropout > 0
    if type(layer).__module__.startswith("torch."):
        return isinstance(layer, nn.RReLU)

    code = getattr(type(layer).forward, "__code__", None)
    return code is not None and "training" in code.co_names  # it reads `self.training`
