"""Moves batches and outputs between the CPU and the device on which a model computes."""

import copy
import gc
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from murmur.protocol.messages import Device
from murmur.protocol.system.callables import signature_of

from .trees import change_tensors, map_leaves, map_members, moves_itself, tensors_of

CPU = torch.device("cpu")
_HALF = (torch.float16, torch.bfloat16)


def default_device() -> torch.device:
    """Return the device on which a single process computes: the first GPU if there is one."""
    return torch.device("cuda", 0) if torch.cuda.is_available() else CPU


def current_device() -> torch.device:
    """Return the device that "cuda" stands for in this process, which is a rank's own GPU; the CPU without GPUs."""
    return torch.device("cuda", torch.cuda.current_device()) if torch.cuda.is_available() else CPU


def move(value: Any, device: torch.device) -> Any:
    """Return a batch with its tensors on the device. The original stays where it is.

    An object with a method `to` moves itself, as in a script. Other containers keep their class: see `trees`.

    A copy to a GPU does not wait for the device. A copy to the CPU does, because Python could otherwise read the memory
    before the values arrive.
    """
    if isinstance(value, Tensor):
        return value.to(device, non_blocking=device.type != "cpu")
    if moves_itself(value):
        return _move_object(value, device)
    return map_members(value, lambda member: move(member, device), leaf=lambda leaf: leaf)


def widened_on_cpu(value: Any) -> Any:
    """Return outputs or targets on the CPU, with half precision widened to float32."""
    return change_tensors(move(value, CPU), lambda tensor: tensor.float() if tensor.dtype in _HALF else tensor)


def pinned(batch: Any) -> Any:
    """Return a batch in pinned memory, from which a GPU copies while it computes."""
    return map_leaves(batch, _pin)


def device_kind(device: torch.device) -> Device:
    """Return a device as the coordinator learns of it."""
    return "cpu" if device.type == "cpu" else "gpu"


def free_gpu_memory() -> None:
    """Give the GPU's unused memory back, also that which the traceback of a handled error holds in a cycle."""
    if torch.cuda.is_available():
        gc.collect()
        torch.cuda.empty_cache()


def _pin(leaf: Any) -> Any:
    """Pin a dense tensor on the CPU, or let an object pin itself. A data set may also be on the GPU already."""
    if not isinstance(leaf, Tensor):
        return _movable_copy(leaf).pin_memory() if hasattr(type(leaf), "pin_memory") else leaf
    if not leaf.is_cpu or leaf.layout != torch.strided or leaf.is_nested:
        return leaf
    is_expanded = 0 in leaf.stride()  # CUDA can't pin elements that share their memory
    return (leaf.clone() if is_expanded else leaf).pin_memory()


def _move_object(value: Any, device: torch.device) -> Any:
    """Call an object's own `to`, which may return a new object or move it in place."""
    duplicate = _movable_copy(value)
    if device.type == "cpu":
        with _WaitingForSources():
            moved = duplicate.to(device)
    elif _takes_non_blocking(type(value)):
        moved = duplicate.to(device, non_blocking=True)
    else:
        moved = duplicate.to(device)
    return duplicate if moved is None else moved


def _movable_copy(value: Any) -> Any:
    """Copy an object with its dicts and lists, but not its tensors. The data set may still hold the original."""

    def copy_containers(member: Any) -> Any:
        is_container = type(member) in (dict, list, tuple)
        return map_members(member, copy_containers, leaf=lambda leaf: leaf) if is_container else member

    duplicate = copy.copy(value)
    attributes: dict[str, Any] = getattr(duplicate, "__dict__", {})
    attributes.update({name: copy_containers(member) for name, member in attributes.items()})
    return duplicate


@cache
def _takes_non_blocking(batch_class: Any) -> bool:
    try:
        return "non_blocking" in signature_of(batch_class.to).parameters
    except TypeError, ValueError:  # it is written in C
        return False


class _WaitingForSources(TorchFunctionMode):
    """Waits for a GPU after each function that reads from it, because an object's `to` may not wait by itself."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if isinstance(result, Tensor) and result.is_cpu:
            for source in {tensor.device for tensor in tensors_of(args) if tensor.is_cuda}:
                torch.cuda.current_stream(source).synchronize()
        return result
