"""Finds what a model changes or holds besides the tensors that are sent, and undoes such changes."""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from .tensor_roles import TensorRoles, extra_state, set_extra_state

SMALL = 20_000_000  # parameters up to which checks may keep a second copy of a model
DEPTH = 4  # levels of containers and objects below a module's attribute that are compared
_OF_TORCH = frozenset(vars(nn.Module())) | {"_compiled_call_impl"}
_HOOKS = frozenset({"_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"})
_UNTOUCHED = _OF_TORCH - {"_parameters", "_buffers", "_modules", "_non_persistent_buffers_set"}
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32}


class UnsentTensors:
    """The parameters and buffers whose changes reach neither the coordinator nor the site's local state."""

    def __init__(self, module: nn.Module, roles: TensorRoles) -> None:
        """Records their current values."""
        self._module = module
        self._names = list[str]()
        moved = {*roles.travels, *roles.local}
        for path, part in module.named_modules() if roles.frozen else ():
            if renormalizes(part):
                moved.add(f"{path}.weight".lstrip("."))
        for name, tensor in self._tensors().items():
            if name not in moved or (tensor.dtype == torch.bool and name not in roles.local):
                self._names.append(name)
        self._recorded = self._checksums()

    def changed(self) -> list[str]:
        """The names of those that have changed. A buffer with a new shape is taken for a cache."""
        pairs = ((name, now, self._recorded[name]) for name, now in self._checksums().items())
        return [name for name, now, before in pairs if now[0] == before[0] and now[1] != before[1]]

    def check(self) -> None:
        """Raise OperatorError, with the remedy, if one has changed."""
        for name in self.changed():
            raise OperatorError(f"training changed {name!r}, and the change would be lost: {self._remedy(name)}")

    def _tensors(self) -> dict[str, Tensor]:
        return dict((*self._module.named_parameters(), *self._module.named_buffers())) | extra_state(self._module)

    def _checksums(self) -> dict[str, tuple[torch.Size, int]]:
        tensors = self._tensors() if self._names else {}
        return {name: (tensors[name].shape, _checksum(tensors[name])) for name in self._names if name in tensors}

    def _remedy(self, name: str) -> str:
        tensor = self._tensors()[name]
        if isinstance(tensor, nn.Parameter):
            return (
                "parameters without requires_grad are not sent. Set requires_grad=True in model(); the optimizer "
                "skips parameters without a gradient, such as an EMA copy that is used under torch.no_grad()"
            )
        if name not in self._module.state_dict():
            return "register the buffer with persistent=True, or use a plain attribute if it is only a cache"
        if tensor.dtype == torch.bool:
            return "booleans can't be averaged. Use dtype=torch.uint8, or name it in the task's `local`"
        return "buffers of frozen layers are not sent. Name it in the task's `local`, or let its layer train"


def renormalizes(module: nn.Module) -> bool:
    """Whether it shortens rows of its weight whenever they are used."""
    return isinstance(module, nn.Embedding | nn.EmbeddingBag) and bool(module.max_norm)


@contextmanager
def restoring(module: nn.Module, *, evaluation: bool = False) -> Generator[None]:
    """Undo what the block does to buffers, trainable parameters, extra state and attributes of the model's modules.

    Of a large model, only the parameters that are known to change are copied. evaluation: also don't copy its largest
    buffers, and raise OperatorError if a tensor without a copy has changed. `UnsentTensors` watches frozen parameters.
    """
    parts = [*module.modules()]
    values = [value for part in parts for name, value in vars(part).items() if name not in _UNTOUCHED]
    containers = [*map(vars, parts), *(value for value in values if isinstance(value, dict | list | set))]
    contents: list[tuple[Any, Any]] = [(c, [*c.items()] if isinstance(c, dict) else [*c]) for c in containers]
    extra = {name: tensor.clone() for name, tensor in extra_state(module).items()}
    members = chain(values, *(c.values() if isinstance(c, dict) else c for c in containers[len(parts) :]))
    tensors = {id(t): t for t in members if isinstance(t, Tensor) and t.layout == torch.strided and not t.is_meta}
    known = {id(part.weight) for part in parts if renormalizes(part)}
    size = 0
    copies = list[tuple[Tensor, Tensor]]()
    checksums = list[tuple[Tensor, int]]()
    for tensor in sorted(tensors.values(), key=Tensor.numel):
        if tensor.requires_grad != (trained := isinstance(tensor, nn.Parameter)):  # frozen, or computed from weights
            continue
        size += tensor.numel()
        if size <= SMALL or id(tensor) in known or not (trained or evaluation):
            copies.append((tensor, tensor.detach().clone()))
        elif evaluation:
            checksums.append((tensor, _checksum(tensor)))
    try:
        yield
    finally:
        for container, items in contents:
            if container or items:
                container.clear()
                (container.extend if isinstance(container, list) else container.update)(items)
        for tensor, copy in copies:
            if (tensor.shape, tensor.dtype, tensor.device) != (copy.shape, copy.dtype, copy.device):
                tensor.data = copy
            elif not tensor.equal(copy):
                tensor.data.copy_(copy)
        set_extra_state(module, extra)
    for tensor in (tensor for tensor, checksum in checksums if _checksum(tensor) != checksum):
        name = next((n for n, t in (*module.named_parameters(), *module.named_buffers()) if t is tensor), "a tensor")
        raise OperatorError(
            f"evaluation changed {name!r}, so test data would affect training, and the model is too large to restore: "
            "change it only if `self.training`"
        )


def _checksum(tensor: Tensor) -> int:
    """A number that changes with the tensor's bits. Torch's version counter would miss writes to `.data`."""
    flat = (tensor.detach() if tensor.layout == torch.strided else tensor.detach().to_dense()).contiguous().view(-1)
    if not isinstance(tensor, nn.Parameter):  # masks and counters often keep their sum
        return hash(flat.view(torch.uint8).cpu().numpy().tobytes()) if len(flat) else 0
    words = flat.view(_INTEGERS[min(flat.element_size(), 4)])
    return int(words.sum(dtype=words.dtype))  # wraps around; a wider sum would copy a large frozen base


def attributes(module: nn.Module, *, unsent: bool = False) -> list[Any]:
    """A comparable summary of the plain attributes of a model's modules, such as options and caches.

    unsent: also of hooks, frozen parameters and buffers outside of the state dict. Raises NotImplementedError for
    tensors without values.
    """
    summary: list[Any] = []
    for path, part in module.named_modules():
        values = {name: value for name, value in vars(part).items() if name not in _OF_TORCH}
        if isinstance(part, nn.RNNBase):  # references to its parameters
            values = {name: value for name, value in values.items() if not name.startswith("_flat_weight")}
        if unsent:
            values |= {name: [*hooks.values()] for name, hooks in vars(part).items() if name in _HOOKS and hooks}
            values |= {n: b for n, b in part.named_buffers(recurse=False) if n in part._non_persistent_buffers_set}  # pyright: ignore[reportPrivateUsage]: no public accessor
            values |= {n: p for n, p in part.named_parameters(recurse=False) if not p.requires_grad}
            values |= {n: hooks for n, p in part.named_parameters(recurse=False) if (hooks := _gradient_hooks(p))}
        summary.append((path, type(part).__qualname__, _summary(values, DEPTH)))
    return summary


def has_hooks(module: nn.Module) -> bool:
    """Whether a module or a parameter has a hook, besides the one that `built` adds to pass arguments."""
    hooks = (hook for part in module.modules() for name in _HOOKS for hook in getattr(part, name).values())
    own = (hook for hook in hooks if not (isinstance(hook, partial) and hook.func.__module__.startswith("murmur.")))
    return any(own) or any(map(_gradient_hooks, module.parameters()))


def _gradient_hooks(parameter: Any) -> list[Any]:
    return [*(parameter._backward_hooks or {}).values(), *(parameter._post_accumulate_grad_hooks or {}).values()]


def _summary(value: Any, depth: int) -> Any:
    if isinstance(value, Tensor):
        return None if value.requires_grad else (value.shape, _checksum(value.detach()))
    if isinstance(value, np.ndarray | np.generic):
        return hashlib.sha256(value.tobytes()).digest()
    if value is None or isinstance(value, int | float | str | bytes):
        return repr(value)
    if depth < 0 or isinstance(value, nn.Module | type) or inspect.ismodule(value):
        return type(value).__name__
    if isinstance(value, Mapping):
        return [(str(key), _summary(item, depth - 1)) for key, item in value.items()]
    if isinstance(value, tuple | list):
        return [_summary(item, depth - 1) for item in value]
    if isinstance(value, partial):
        return _summary((value.func, value.args, value.keywords), depth)
    if inspect.isfunction(value):
        bound = [*(cell.cell_contents for cell in value.__closure__ or ()), *(value.__defaults__ or ())]
        return value.__qualname__, _summary(bound, depth - 1)
    return type(value).__name__, _summary(getattr(value, "__dict__", None), depth - 1)
