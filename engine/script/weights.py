"""The module that stands for a script's model in the engine's process."""

from collections.abc import Sequence
from enum import StrEnum, auto
from typing import Any, NamedTuple, NoReturn, Self

from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from ..model.tensor_roles import KnownRoles, TensorRoles


class Role(StrEnum):
    TRAINED = auto()
    BUFFER = auto()
    BASE = auto()  # a parameter that is not sent


class Part(NamedTuple):
    """A tensor with all its names."""

    names: Sequence[str]
    role: Role
    values: Tensor


class Weights(KnownRoles):
    """A module that has a script's tensors under their names, and nothing else. It leaves the GPU to the script."""

    def to(self, *_: Any, **__: Any) -> Self:
        return self

    def forward(self, *_: object) -> NoReturn:
        raise OperatorError("a script's model only runs in the script: load the weights into your own model")


def weights_from(parts: Sequence[Any], roles: dict[str, Any] | None = None) -> Weights:
    """Return the module with these `Part`s, and with the fields of its `TensorRoles` if they are known."""
    weights = Weights()
    for names, role, values in parts:
        tensor = values if role == Role.BUFFER else nn.Parameter(values, requires_grad=role == Role.TRAINED)
        for name in names:  # tied tensors stay tied
            _register(weights, name, tensor)
    if roles is not None:
        weights.roles = TensorRoles.from_json(roles)
    return weights


def sent_tensors(weights: nn.Module) -> dict[str, Tensor]:
    """Return the tensors of the engine's module, except for a frozen base."""
    trained = {name: weight.detach() for name, weight in weights.named_parameters() if weight.requires_grad}
    return trained | dict(weights.named_buffers())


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
