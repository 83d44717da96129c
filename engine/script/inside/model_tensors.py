"""Reads and writes the tensors of a script's model."""

from collections import ChainMap
from collections.abc import Collection, Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from murmur.protocol.errors import OperatorError
from murmur.protocol.tensors import Layout

from ...compute.devices import CPU
from ...compute.raw_bytes import have_same_bytes
from ...model.files import roles_of
from ...model.tensor_roles import TensorRoles, is_extra
from ..weights import Part, Role, weights_from
from .extra_state import COMPILED, ExtraState
from .frozen_base import FrozenBase, frozen_parameters, keep_packing
from .modes import Modes


def as_module(model: Any) -> nn.Module:
    """Return one module for the argument `model` of `epochs`, without wrappers for DDP."""
    if isinstance(model, DistributedDataParallel | DataParallel):
        return as_module(model.module)
    if isinstance(model, nn.Module):
        compiled = dict(model.named_children()).get("_orig_mod")
        return model if compiled is None else as_module(compiled)
    if isinstance(model, Mapping):
        return nn.ModuleDict({str(name): as_module(part) for name, part in model.items()})
    if isinstance(model, Sequence) and not isinstance(model, str):
        return nn.ModuleList([as_module(part) for part in model])
    raise OperatorError(
        f"murmur.epochs got a {type(model).__name__} as the model: give it a torch.nn.Module, or a list of them"
    ).without_data()


class ModelTensors:
    """The tensors of a script's model. Those that were frozen before the loop, and that a version lacks, are its base.

    Attributes:
        modes: Some models change their weights with their mode, so tensors are read and written in `modes.as_sent`.
        frozen: The names of the parameters that were frozen before the loop.
        complex: Those of the tensors that safetensors can store as complex numbers. It lacks complex128.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self.modes = Modes(model)
        self._extra_state = ExtraState(model)
        keep_packing(model)
        tensors = self.all()
        self._shapes = {name: tensor.shape for name, tensor in tensors.items()}
        self.frozen = {name for name, tensor in tensors.items() if _is_parameter(tensor) and not tensor.requires_grad}
        self.complex = {name for name, tensor in tensors.items() if tensor.dtype == torch.complex64}
        self._may_stay = frozen_parameters(model, tensors)
        self._base = FrozenBase(frozenset(name for names in self._may_stay for name in names))
        self._roles: dict[frozenset[str], TensorRoles] = {}  # by the base's names

    def all(self) -> dict[str, Tensor]:
        """Return the model's own tensors by their names in its state dict, which may only have copies of them."""
        model = self._model
        own: dict[str, Tensor] = dict(model.named_parameters(remove_duplicate=False))
        own |= dict(model.named_buffers(remove_duplicate=False))

        tensors: dict[str, Tensor] = {}
        state: dict[str, Tensor] = model.state_dict(keep_vars=True)
        for name, value in state.items():
            describes_tensor = name.rpartition(".")[0] in own or ".quant_state." in name  # as "weight.absmax" does
            if nn.parameter.is_lazy(value):
                raise OperatorError(f"{name!r} of the model has no shape yet: call the model once before the loop")
            if not is_extra(name) and not describes_tensor:
                tensors[name.replace(COMPILED, "")] = own.get(name, value)
        return tensors | self._extra_state.tensors()

    def follow(self, sent: Collection[str]) -> None:
        """Take the names of a version's tensors."""
        names = frozenset(name for names in self._may_stay if set(names).isdisjoint(sent) for name in names)
        if names != self._base.names:
            self._base = FrozenBase(names)

    def parts(self) -> list[Part]:
        """Return each tensor once."""
        by_id: dict[int, tuple[list[str], Tensor]] = {}
        for name, tensor in self.all().items():
            names, _ = by_id.setdefault(id(tensor), ([], tensor))
            names.append(name)
        return [Part(names, self._role_of(names[0], tensor), _as_real(tensor)) for names, tensor in by_id.values()]

    def roles(self) -> TensorRoles:
        """Return the roles, with the hash of the base. That is only computed once."""
        if self._base.names not in self._roles:
            self._roles[self._base.names] = roles_of(weights_from(self.parts()))
        return self._roles[self._base.names]

    def current(self) -> dict[str, Tensor]:
        """Return views of the tensors that are sent. Raises OperatorError if the loop has changed which they are."""
        tensors = self.all()
        for name in (*self._shapes, *tensors):
            if name not in tensors or tensors[name].shape != self._shapes.get(name):
                raise OperatorError(
                    f"the script has added, removed or resized {name!r} in its loop: complete the model before "
                    "its training",
                    summary="the script has added, removed or resized a tensor in its loop",
                )
        return {name: _as_real(tensor) for name, tensor in tensors.items() if name not in self._base.names}

    def unsent_buffers(self, update: Layout) -> dict[str, Tensor]:
        """Return those that an update lacks: booleans, and the buffers of a frozen base."""
        sent = {spec.name for spec in update.tensors}
        buffers = (part for part in self.parts() if part.role is Role.BUFFER)
        return {part.names[0]: part.values for part in buffers if sent.isdisjoint(part.names)}

    def parameters(self) -> dict[str, nn.Parameter]:
        return {name: tensor for name, tensor in self.all().items() if isinstance(tensor, nn.Parameter)}

    def copy(self) -> dict[str, Tensor]:
        with self.modes.as_sent():
            return {name: tensor.to(CPU, copy=True) for name, tensor in self.current().items()}

    def require_same_base(self) -> None:
        """Raise OperatorError if the base has changed since the last call."""
        with self.modes.as_sent():
            self._base.require_unchanged(self.all())

    def load(self, values: Mapping[str, Tensor]) -> None:
        """Give the model's tensors these values. Those that have none stay, such as the second of two tied ones."""
        with self.modes.moving_together(), self.modes.as_sent():
            for name, tensor in self.current().items():
                if name in values and self._extra_state.has_setter(name):
                    self._extra_state.set(name, values[name])
                elif name in values:
                    tensor.copy_(values[name])
        torch.clear_autocast_cache()

    @contextmanager
    def replaced_by(self, values: Mapping[str, Tensor]) -> Generator[None]:
        """Give the model these values in the block, and its own afterwards. It only copies those that differ."""
        own: dict[str, Tensor] = {}
        with self.modes.as_sent():
            for name, tensor in self.current().items():
                if name not in values or not have_same_bytes(tensor, values[name]):
                    own[name] = tensor.to(CPU, copy=True)

        if any(name in values for name in own):
            self.load(values)
        yield
        self.load(ChainMap(own, cast(Any, values)))

    def _role_of(self, name: str, tensor: Tensor) -> Role:
        if name in self._base.names:
            return Role.BASE
        return Role.TRAINED if _is_parameter(tensor) else Role.BUFFER


def _is_parameter(tensor: Tensor) -> bool:
    return isinstance(tensor, nn.Parameter) and (tensor.is_floating_point() or tensor.is_complex())


def _as_real(tensor: Tensor) -> Tensor:
    values = tensor.data  # a write through `detach` would invalidate a graph that the paused script still needs
    return torch.view_as_real(values) if values.is_complex() else values
