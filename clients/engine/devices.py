"""Moves batches and outputs between the CPU and the device on which a model computes."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from .trees import change_tensors, map_leaves, map_members

CPU = torch.device("cpu")
_HALF = (torch.float16, torch.bfloat16)


def default_device() -> torch.device:
    """Return the device on which a single process computes: the first GPU if there is one."""
    return torch.device("cuda", 0) if torch.cuda.is_available() else CPU


def move(value: Any, device: torch.device) -> Any:
    """Return a batch with its tensors on the device. The original stays where it is.

    An object with a method `to` moves itself, as in a script. Other containers keep their class: see `trees`.

    A copy to a GPU does not wait for the device. A copy to the CPU does, because Python could otherwise read the memory
    before the values arrive.
    """
    non_blocking = device.type != "cpu"
    if isinstance(value, Tensor):
        return value.to(device, non_blocking=non_blocking)
    if callable(getattr(value, "to", None)):
        return _move_object(value, device, non_blocking=non_blocking)
    return map_members(value, lambda member: move(member, device), leaf=lambda leaf: leaf)


def widened_on_cpu(value: Any) -> Any:
    """Return outputs or targets on the CPU, with half precision widened to float32."""
    return change_tensors(move(value, CPU), lambda tensor: tensor.float() if tensor.dtype in _HALF else tensor)


def pinned(batch: Any) -> Any:
    """Return a batch in pinned memory, from which a GPU copies while it computes."""
    return map_leaves(batch, _pin)


class OnCpu(TorchFunctionMode):
    """Inside this context, torch's functions compute on the CPU, with copies of any tensors that are on a GPU.

    A function can then be called with CPU tensors although it holds others, such as class weights, on a GPU.
    """

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        args, keywords = change_tensors((args, kwargs or {}), lambda tensor: tensor.to(CPU))
        return func(*args, **keywords)


class ModuleOnDevice:
    """Calls a module on a device, with copies of its parameters and buffers. The module itself stays where it is."""

    def __init__(self, module: nn.Module, device: torch.device) -> None:
        self._module = module
        tensors: dict[str, Tensor] = dict((*module.named_parameters(), *module.named_buffers()))
        self._originals = {name: tensor for name, tensor in tensors.items() if tensor.device != device}
        self._copies = {name: tensor.detach().to(device) for name, tensor in self._originals.items()}

    def __call__(self, *arguments: Any) -> Any:
        if not self._copies:
            return self._module(*arguments)
        return torch.func.functional_call(self._module, self._copies, arguments)

    def changed(self) -> list[str]:
        """Return the names of the copies that calls have changed. One with a new shape is taken for a cache."""
        names: list[str] = []
        for name, original in self._originals.items():
            current = self._copies[name].to(original.device, original.dtype)
            if current.shape == original.shape and not current.allclose(original, rtol=0, atol=0, equal_nan=True):
                names.append(name)
        return names


def _pin(leaf: Any) -> Any:
    """Pin a dense tensor on the CPU, or let an object pin itself. A data set may also be on the GPU already."""
    if not isinstance(leaf, Tensor):
        return copy.copy(leaf).pin_memory() if hasattr(leaf, "pin_memory") else leaf
    if not leaf.is_cpu or leaf.layout != torch.strided or leaf.is_nested:
        return leaf
    is_expanded = 0 in leaf.stride()  # CUDA can't pin elements that share their memory
    return (leaf.clone() if is_expanded else leaf).pin_memory()


def _move_object(value: Any, device: torch.device, *, non_blocking: bool) -> Any:
    """Call `to` of a copy, because many classes move in place, and the data set may still hold the original."""
    duplicate = copy.copy(value)
    options = {"non_blocking": non_blocking} if _takes_non_blocking(type(value)) else {}
    moved = duplicate.to(device, **options)
    return duplicate if moved is None else moved


@cache
def _takes_non_blocking(batch_class: Any) -> bool:
    try:
        return "non_blocking" in inspect.signature(batch_class.to).parameters
    except (AttributeError, TypeError, ValueError):  # not a method of the class, or written in C
        return False
