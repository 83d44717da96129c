"""Stops a task that reads the weights of a split model through its own reference, in any batch of a loss or metric.

Such a reference does not lead to the parts that train. Computing with weights without values would silently give 0.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import nn

from murmur.protocol.errors import OperatorError

from ..compute.trees import tensors_of
from ..loss.weight_reads import WEIGHTS_ARE_SPLIT
from ..model.files import build_model
from ..model.meta_model import parameters_on_meta
from ..task.task import Task

_DESCRIBING = frozenset({"__get__", "__hash__", "__len__", "dim", "element_size", "is_floating_point", "numel", "size"})


def withhold_weights(task: Task, split_model: nn.Module) -> None:
    """Let the task build its model once more, and make any computation with that model's weights an error.

    A task that keeps a reference in `model()` holds the module that was built last.
    """
    module: nn.Module | None = None
    with suppress(NotImplementedError, RuntimeError, OperatorError), parameters_on_meta():
        module = build_model(task)
    if module is None:  # model() reads its weights
        module = build_model(task)

    # model() may return layers that the task has created only once. Those belong to the split model.
    for parameter in {*module.parameters()} - {*split_model.parameters()}:
        if not parameter.is_meta:
            parameter.data = parameter.new_zeros(()).expand(parameter.shape)  # frees its memory
        parameter.__class__ = _WithheldWeight


class _WithheldWeight(nn.Parameter):
    """A parameter of which only the shape, dtype and similar properties can be read."""

    @classmethod
    def __torch_function__(  # pyright: ignore[reportIncompatibleVariableOverride]: nn.Parameter switches it off
        cls, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        # Properties, such as `shape`, arrive as `__get__`. Some of them, such as `data`, return tensors.
        if getattr(func, "__name__", "") in _DESCRIBING:
            with torch._C.DisableTorchFunctionSubclass():  # pyright: ignore[reportPrivateUsage]: as torch's own subclasses do
                result = func(*args, **(kwargs or {}))
            if not tensors_of(result):
                return result
        raise OperatorError(WEIGHTS_ARE_SPLIT).without_data()
