"""Finds what a model changes or holds besides the tensors that are sent, and saves it."""

import hashlib
import inspect
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from ..compute.snapshot import SMALL, Snapshot, is_torch_or_python, mutable_parts, within_limit
from .tensor_roles import extra_state, set_extra_state
from .unsent_tensors import checksum_of, renormalizes

DEPTH = 4  # levels of containers and objects below a module's attribute that are compared
_TORCH_ATTRIBUTES = frozenset(vars(nn.Module())) | {"_compiled_call_impl"}
_HOOKS = frozenset({"_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"})


class ModelState:
    """The buffers, trainable parameters, extra state and attributes of a whole model's modules.

    Tensors are copied, the smallest first, up to SMALL values in all. Beyond that, only the parameters that are known
    to change have a copy. Other frozen parameters are left to `UnsentTensors`.
    """

    def __init__(self, module: nn.Module, *, evaluation: bool = False) -> None:
        """Save the state before a trial of a training step, in main memory, because gradients need the device's.

        Args:
            evaluation: Save it on the device instead. The largest buffers then get no copy either, and all tensors
                without one must not change.
        """
        self._module = module
        self._evaluation = evaluation
        self._extra_state = {name: tensor.clone() for name, tensor in extra_state(module).items()}

        always_ids = {id(tensor) for layer in module.modules() for tensor in _changed_by_passes(layer)}
        if not evaluation:
            always_ids.update(map(id, changing_tensors(module).values()))
        parts = [part for part in mutable_parts([module]) if id(part) in always_ids or not _is_frozen(part)]

        saved_ids = always_ids | {*map(id, within_limit(parts, SMALL))}
        if not evaluation:
            saved_ids |= {id(part) for part in parts if not isinstance(part, nn.Parameter)}
        self._snapshot = Snapshot((part for part in parts if id(part) in saved_ids), on_cpu=not evaluation)
        unsaved_tensors = [part for part in parts if isinstance(part, Tensor) and id(part) not in saved_ids]
        self._checksums = [(tensor, checksum_of(tensor)) for tensor in unsaved_tensors if evaluation]

    def restore(self) -> None:
        """Restore the model, and remove a trial's gradients.

        Raises:
            OperatorError: An evaluation has changed a tensor that has no copy.
        """
        if not self._evaluation:
            self._module.zero_grad()
        self._snapshot.restore()
        set_extra_state(self._module, self._extra_state)

        for tensor, checksum in self._checksums:
            if checksum_of(tensor) != checksum:
                named_tensors = (*self._module.named_parameters(), *self._module.named_buffers())
                name = next((name for name, candidate in named_tensors if candidate is tensor), "a tensor")
                raise OperatorError(
                    f"evaluation changed {name!r}, so test data would affect training, and the model is too large to "
                    "restore: change it only if `self.training`"
                )


def changing_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return what a forward pass may change: buffers, and trainable parameters (as an EMA copy) if they are few."""
    trainable = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    tensors: dict[str, Tensor] = dict(module.named_buffers())
    if sum(parameter.numel() for parameter in trainable.values()) <= SMALL:
        tensors |= trainable
    return tensors


def state_without_parameters(module: nn.Module) -> Snapshot:
    """Return the buffers and attributes of a model that may be split. Neither this nor restoring waits for a GPU."""
    # FSDP exchanges the entries of these registries around each pass.
    registry_ids = {id(vars(layer)["_parameters"]) for layer in module.modules()}
    parts = (part for part in mutable_parts([module]) if id(part) not in registry_ids)
    return Snapshot((part for part in parts if not isinstance(part, nn.Parameter)), on_cpu=False)


def own_attributes(layer: nn.Module) -> dict[str, Any]:
    """Return a layer's attributes, without those that torch gives every module."""
    return {name: value for name, value in vars(layer).items() if name not in _TORCH_ATTRIBUTES}


def non_persistent_buffers(layer: nn.Module) -> dict[str, Tensor | None]:
    """Return a layer's own buffers that are not in its state dict, including empty ones."""
    names = layer._non_persistent_buffers_set  # pyright: ignore[reportPrivateUsage]: no public accessor
    return {name: buffer for name, buffer in layer._buffers.items() if name in names}  # pyright: ignore[reportPrivateUsage]: as above


def _changed_by_passes(layer: nn.Module) -> Iterator[Tensor | None]:
    """Yield a layer's tensors that any pass may change, even if they are frozen or large."""
    yield from non_persistent_buffers(layer).values()  # caches
    if renormalizes(layer):
        yield from layer.parameters()
    elif not is_torch_or_python(type(layer).train):  # it may merge an adapter for evaluation, as loralib's layers do
        is_small = sum(parameter.numel() for parameter in layer.parameters()) <= SMALL
        yield from layer.parameters(recurse=is_small)


def _is_frozen(part: Any) -> bool:
    return isinstance(part, nn.Parameter) and not part.requires_grad


def kept_parts(module: nn.Module) -> list[Any]:
    """Return the mutable parts of a model that loading a version does not reset, for a `Snapshot`."""
    loaded_ids = {id(tensor) for tensor in module.state_dict(keep_vars=True).values()}
    return within_limit(part for part in mutable_parts([module]) if id(part) not in loaded_ids)


def attributes(module: nn.Module, *, unsent: bool = False) -> list[Any]:
    """Return a comparable summary of the plain attributes of a model's modules, such as options and caches.

    Args:
        unsent: Also summarize hooks, frozen parameters and buffers outside of the state dict.

    Raises:
        NotImplementedError: A tensor has no values.
    """
    summary: list[Any] = []
    for path, part in module.named_modules():
        values = own_attributes(part)
        if isinstance(part, nn.RNNBase):  # references to its parameters
            values = {name: value for name, value in values.items() if not name.startswith("_flat_weight")}
        if unsent:
            values |= _unsent_members(part)
        summary.append((path, type(part).__qualname__, _summarize(values, DEPTH)))
    return summary


def _unsent_members(part: nn.Module) -> dict[str, Any]:
    """Return one module's own hooks, non-persistent buffers, frozen parameters and gradient hooks, by name."""
    members: dict[str, Any] = {
        name: [*hooks.values()] for name, hooks in vars(part).items() if name in _HOOKS and hooks
    }
    for name, buffer in part.named_buffers(recurse=False):
        if name in part._non_persistent_buffers_set:  # pyright: ignore[reportPrivateUsage]: no public accessor
            members[name] = buffer
    for name, parameter in part.named_parameters(recurse=False):
        if not parameter.requires_grad:
            members[name] = parameter
    for name, parameter in part.named_parameters(recurse=False):
        if hooks := _gradient_hooks(parameter):
            members[name] = hooks
    return members


def has_hooks(module: nn.Module) -> bool:
    """Return whether a module or a parameter has a hook, besides the one that Murmur adds to pass arguments."""
    hooks = (hook for part in module.modules() for name in _HOOKS for hook in getattr(part, name).values())
    task_hooks = (hook for hook in hooks if not _is_murmur_hook(hook))
    return any(task_hooks) or any(map(_gradient_hooks, module.parameters()))


def _is_murmur_hook(hook: Any) -> bool:
    return isinstance(hook, partial) and hook.func.__module__.startswith("murmur.")


def _gradient_hooks(parameter: Any) -> list[Any]:
    return [*(parameter._backward_hooks or {}).values(), *(parameter._post_accumulate_grad_hooks or {}).values()]


def _summarize(value: Any, depth: int) -> Any:
    """Reduce any value to plain data that can be compared with ==, following at most `depth` levels of nesting.

    Tensors and arrays become checksums, except for tensors with gradients, which are ignored. A function is
    represented by its name and the values that it has captured; a module or a class only by its type.
    """
    if isinstance(value, Tensor):
        return None if value.requires_grad else (value.shape, checksum_of(value.detach()))
    if isinstance(value, np.ndarray | np.generic):
        return hashlib.sha256(value.tobytes()).digest()
    if value is None or isinstance(value, int | float | str | bytes):
        return repr(value)
    if depth < 0 or isinstance(value, nn.Module | type) or inspect.ismodule(value):
        return type(value).__name__

    if isinstance(value, Mapping):
        return [(str(key), _summarize(member, depth - 1)) for key, member in value.items()]
    if isinstance(value, tuple | list):
        return [_summarize(member, depth - 1) for member in value]
    if isinstance(value, partial):
        return _summarize((value.func, value.args, value.keywords), depth)
    if inspect.isfunction(value):
        captured = [*(cell.cell_contents for cell in value.__closure__ or ()), *(value.__defaults__ or ())]
        return value.__qualname__, _summarize(captured, depth - 1)
    return type(value).__name__, _summarize(getattr(value, "__dict__", None), depth - 1)
