"""Moves batches and outputs between the CPU and the device on which a model computes."""

from __future__ import annotations

import copy
import inspect
from functools import cache
from typing import Any

import torch
from torch import Tensor

from .trees import change_tensors, map_members

CPU = torch.device("cpu")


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


def pinned(batch: Any) -> Any:
    """Return a batch in pinned memory, from which a GPU copies while it computes."""
    return change_tensors(batch, _pin)


def _pin(tensor: Tensor) -> Tensor:
    """Pin a dense tensor on the CPU. A data set may also be on the GPU already."""
    can_be_pinned = tensor.is_cpu and tensor.layout == torch.strided and not tensor.is_nested
    return tensor.pin_memory() if can_be_pinned else tensor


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
