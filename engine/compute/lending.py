"""Lends a user's modules to a device, and gives them back.

torch moves modules in place. A task's `model()` may return one that the user still holds, or build on one, such as a
pretrained backbone. A criterion may be a module too.
"""

from collections.abc import Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from itertools import chain
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from .devices import CPU

_Slot = tuple[nn.Module, str]  # a layer, and the name of one of its own tensors
_current_loan: ContextVar[Loan | None] = ContextVar("current_loan", default=None)


class Loan:
    """The devices to which layers must return. As a context, it returns them at the end of the block.

    Layers that nobody else holds are forgotten.
    """

    def __init__(self) -> None:
        self._homes = WeakKeyDictionary[nn.Module, torch.device]()

    def __reduce__(self) -> tuple[Any, ...]:
        return Loan, ()  # another process has only copies of the modules

    def __enter__(self) -> Loan:
        return self

    def __exit__(self, error_class: object, *_: object) -> None:
        if error_class is None:
            return self.end()
        with suppress(RuntimeError):  # the error may have left the GPU unusable, and must not be hidden
            self.end()

    def add(self, module: nn.Module) -> None:
        """Note where each layer of the module is now, unless it is already part of the loan."""
        if module not in self._homes:
            self._add(module, parent_home=CPU)

    def _add(self, layer: nn.Module, parent_home: torch.device) -> None:
        home = self._homes.setdefault(layer, _device_of(layer) or parent_home)
        for child in layer.children():
            self._add(child, home)

    def renew(self) -> Loan:
        """Take the layers' present devices for their homes, because the user may have moved them."""
        for layer, home in [*self._homes.items()]:
            self._homes[layer] = _device_of(layer) or home
        return self

    def end(self) -> None:
        """Move each layer back. The layers stay part of the loan, and may be lent again."""
        for layer, home in [*self._homes.items()]:  # parents first, because they take their children along
            if _device_of(layer) not in (None, home):
                _move_keeping_ties(layer, home)


def lend(module: nn.Module, device: torch.device, loan: Loan | None = None) -> Loan:
    """Move a module to the device until the loan ends, which is a new one by default. Tied tensors stay tied.

    with lend(model, device):
        ...
    """
    loan = loan or Loan()
    loan.add(module)
    _move_keeping_ties(module, device)
    return loan


def current_loan() -> Loan | None:
    """Return the loan of the enclosing `returning_lent_modules`, for code that can't know when it last needs one."""
    return _current_loan.get()


@contextmanager
def returning_lent_modules() -> Generator[None]:
    """Give the block a `current_loan`, and end it afterwards."""
    with Loan() as loan:
        token = _current_loan.set(loan)
        try:
            yield
        finally:
            _current_loan.reset(token)


def _device_of(layer: nn.Module) -> torch.device | None:
    """Return the device of a layer's own tensors, or else of its children's; None if none of them has values."""
    own_tensors = chain(layer.parameters(recurse=False), layer.buffers(recurse=False))
    tensor = next(chain(own_tensors, layer.parameters(), layer.buffers()), None)
    return None if tensor is None or tensor.is_meta else tensor.device


def _move_keeping_ties(module: nn.Module, device: torch.device) -> None:
    """Move a module. torch alone would give each name of a shared buffer its own copy."""
    ties = _ties(module) if _device_of(module) not in (None, device) else []
    module.to(device)
    for (layer, name), (original_layer, original_name) in ties:
        original: Tensor = getattr(original_layer, original_name)
        if isinstance(tensor := getattr(layer, name), nn.Parameter):
            tensor.data = original.data
        else:
            setattr(layer, name, original.data if isinstance(original, nn.Parameter) else original)


def _ties(module: nn.Module) -> list[tuple[_Slot, _Slot]]:
    """Return the place of each tensor that is the same as an earlier one, with the place of that one."""
    originals: dict[Any, _Slot] = {}
    ties: list[tuple[_Slot, _Slot]] = []
    for layer in module.modules():
        parameters = layer.named_parameters(recurse=False, remove_duplicate=False)
        buffers = layer.named_buffers(recurse=False, remove_duplicate=False)
        for name, tensor in (*parameters, *buffers):
            if not _has_own_memory(tensor):
                continue
            view = (tensor.device, tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype)
            if view in originals:
                ties.append(((layer, name), originals[view]))
            else:
                originals[view] = layer, name
    return ties


def _has_own_memory(tensor: Tensor) -> bool:
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided and not tensor.is_nested
    return is_plain and tensor.data_ptr() != 0
