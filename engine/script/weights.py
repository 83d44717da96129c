"""The tensors of a script's model, and the module that stands for them in the engine's process."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NoReturn, Self, cast

import torch
from torch import Tensor, nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from murmur.protocol.errors import OperatorError
from murmur.protocol.tensors import Layout

from ..compute.devices import CPU
from ..compute.raw_bytes import have_same_bytes
from ..model.tensor_roles import is_extra

LARGEST_SENT_BASE = 25_000_000  # frozen values. Up to these, a version is complete, and layers can be unfrozen later.
COMPILED = "_orig_mod."  # what torch.compile's wrapper adds to names


class Weights(nn.Module):
    """A module that has a script's tensors under their names, and nothing else. It leaves the GPU to the script."""

    def to(self, *_: Any, **__: Any) -> Self:
        return self

    def forward(self, *_: object) -> NoReturn:
        raise OperatorError("a script's model only runs in the script: load the weights into your own model")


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


def weights_from(parts: Sequence[Any]) -> Weights:
    """Return the module for the result of `ModelTensors.parts`."""
    weights = Weights()
    for names, role, values in parts:
        tensor = values if role == "buffer" else nn.Parameter(values, requires_grad=role == "trained")
        for name in names:  # tied tensors stay tied
            _register(weights, name, tensor)
    return weights


def sent_tensors(weights: nn.Module) -> dict[str, Tensor]:
    """Return the tensors of the engine's module, except for a frozen base."""
    trained = {name: weight.detach() for name, weight in weights.named_parameters() if weight.requires_grad}
    return trained | dict(weights.named_buffers())


class ModelTensors:
    """The tensors of a script's model. A large part that is frozen before the loop is not sent."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        tensors = _tensors_of(model)
        base_ids = _base_ids(model)
        self._shapes = {name: tensor.shape for name, tensor in tensors.items()}
        self._base = {name for name, tensor in tensors.items() if id(tensor) in base_ids}

    def parts(self) -> list[tuple[list[str], str, Tensor]]:
        """Return each tensor once, after its names and its role."""
        by_id: dict[int, tuple[list[str], str, Tensor]] = {}
        for name, tensor in _tensors_of(self._model).items():
            is_weight = isinstance(tensor, nn.Parameter) and (tensor.is_floating_point() or tensor.is_complex())
            role = "trained" if is_weight else "buffer"
            names, *_ = by_id.setdefault(id(tensor), ([], "base" if name in self._base else role, _as_real(tensor)))
            names.append(name)
        return [*by_id.values()]

    def current(self) -> dict[str, Tensor]:
        """Return views of the tensors that are sent. Raises OperatorError if the loop has changed which they are."""
        tensors = _tensors_of(self._model)
        for name in (*self._shapes, *tensors):
            if name not in tensors or tensors[name].shape != self._shapes.get(name):
                raise OperatorError(
                    f"the script has added, removed or resized {name!r} in its loop: complete the model before "
                    "murmur.epochs",
                    summary="the script has added, removed or resized a tensor in its loop",
                )
            if name in self._base and tensors[name].requires_grad:
                raise OperatorError(
                    f"the script has unfrozen {name!r}, but a large frozen part is not sent: freeze it inside the loop "
                    "instead of before it",
                    summary="the script has unfrozen a part of a large frozen model, which is not sent",
                )
        return {name: _as_real(tensor) for name, tensor in tensors.items() if name not in self._base}

    def unsent_buffers(self, update: Layout) -> dict[str, Tensor]:
        """Return those that an update lacks: booleans, and the buffers of a frozen base."""
        sent = {spec.name for spec in update.tensors}
        return {names[0]: tensor for names, role, tensor in self.parts() if role == "buffer" and sent.isdisjoint(names)}

    def parameters(self) -> dict[str, nn.Parameter]:
        return {name: tensor for name, tensor in _tensors_of(self._model).items() if isinstance(tensor, nn.Parameter)}

    def copy(self) -> dict[str, Tensor]:
        return {name: tensor.to(CPU, copy=True) for name, tensor in self.current().items()}

    def load(self, values: Mapping[str, Tensor]) -> None:
        """Give the model's tensors these values. Those that have none stay, such as the second of two tied ones."""
        for name, tensor in self.current().items():
            if name in values:
                tensor.copy_(values[name])
        torch.clear_autocast_cache()

    @contextmanager
    def replaced_by(self, values: Mapping[str, Tensor]) -> Generator[None]:
        """Give the model these values in the block, and its own afterwards. It only copies those that differ."""
        own: dict[str, Tensor] = {}
        for name, tensor in self.current().items():
            if name not in values or not have_same_bytes(tensor, values[name]):
                own[name] = tensor.to(CPU, copy=True)

        if any(name in values for name in own):
            self.load(values)
        yield
        self.load(ChainMap(own, cast(Any, values)))


def _as_real(tensor: Tensor) -> Tensor:
    values = tensor.data  # a write through `detach` would invalidate a graph that the paused script still needs
    return torch.view_as_real(values) if values.is_complex() else values


def _tensors_of(model: nn.Module) -> dict[str, Tensor]:
    state: dict[str, Any] = model.state_dict(keep_vars=True)
    for name, value in state.items():
        if nn.parameter.is_lazy(value):
            raise OperatorError(f"{name!r} of the model has no shape yet: call the model once before the loop")
    return {name.replace(COMPILED, ""): value for name, value in state.items() if not is_extra(name)}


def _base_ids(model: nn.Module) -> set[int]:
    """Return the frozen parameters that stay at the sites. Those of BatchNorm don't, because its statistics change."""
    frozen = {
        id(parameter): parameter.numel()
        for layer in model.modules()
        if not getattr(layer, "track_running_stats", False)
        for parameter in layer.parameters(recurse=False)
        if not parameter.requires_grad
    }
    return set(frozen) if sum(frozen.values()) > LARGEST_SENT_BASE else set()


def _register(weights: nn.Module, name: str, tensor: Tensor) -> None:
    *path, attribute = name.split(".")
    layer = weights
    for step in path:
        if not hasattr(layer, step):
            layer.add_module(step, nn.Module())
        layer = layer.get_submodule(step)

    if isinstance(tensor, nn.Parameter):
        layer.register_parameter(attribute, tensor)
    else:
        layer.register_buffer(attribute, tensor)
