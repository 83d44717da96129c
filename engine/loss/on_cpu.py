"""Runs a loss on the CPU although it holds or creates tensors on a GPU, such as class weights."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from ..compute.devices import CPU
from ..compute.trees import change_tensors


class OnCpu(TorchFunctionMode):
    """Inside this context, torch's functions get a copy on the CPU for each tensor that is on a GPU.

    A tensor keeps one copy, so that operations in place add up. They reach the tensor itself when the context ends.
    """

    def __init__(self) -> None:
        super().__init__()
        self._copies: dict[int, tuple[Tensor, Tensor]] = {}  # a tensor and its copy, by the tensor's id

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        args, keywords = change_tensors((args, kwargs or {}), self._copy_of)
        return func(*args, **keywords)

    def __exit__(self, *exception: Any) -> None:
        super().__exit__(*exception)
        with torch.no_grad():
            for tensor, copy in self._copies.values():
                was_changed = copy._version > 0  # pyright: ignore[reportPrivateUsage]: it has no public name
                if was_changed and copy.shape == tensor.shape:
                    tensor.copy_(copy)

    def _copy_of(self, tensor: Tensor) -> Tensor:
        if not tensor.is_cuda:
            return tensor
        if id(tensor) not in self._copies:
            self._copies[id(tensor)] = tensor, tensor.to(CPU)
        _, copy = self._copies[id(tensor)]
        return copy
