"""What the layers of a script's model return from `get_extra_state`."""

import numpy as np
import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from ...compute.trees import leaves_of
from ...model.tensor_roles import EXTRA

COMPILED = "_orig_mod."  # what torch.compile's wrapper adds to names


class ExtraState:
    """A tensor is shared like a buffer. Anything else has no mean and no place in a file, so it must be a constant."""

    def __init__(self, model: nn.Module) -> None:
        self._layers = {
            f"{path}.{EXTRA}".lstrip(".").replace(COMPILED, ""): layer
            for path, layer in model.named_modules(remove_duplicate=False)
            if type(layer).get_extra_state is not nn.Module.get_extra_state
        }
        self._constants: dict[str, list[object]] = {}

    def tensors(self) -> dict[str, Tensor]:
        """Return the tensors by name, perhaps as copies. Raises OperatorError for other state that a run would lose."""
        tensors: dict[str, Tensor] = {}
        for name, layer in self._layers.items():
            state = layer.get_extra_state()
            if isinstance(state, Tensor) and state.dtype == torch.uint8:  # serialized, so a mean would ruin it
                self._require_constant(name, state.flatten().tolist())
            elif isinstance(state, Tensor):
                tensors[name] = state.detach()
            else:
                self._require_constant(name, leaves_of(state))
        return tensors

    def has_setter(self, name: str) -> bool:
        return name in self._layers and type(self._layers[name]).set_extra_state is not nn.Module.set_extra_state

    def set(self, name: str, values: Tensor) -> None:
        """Give a layer a copy of a version's values, which are real numbers."""
        layer = self._layers[name]
        own: Tensor = layer.get_extra_state()
        values = torch.view_as_complex(values) if own.is_complex() else values
        layer.set_extra_state(values.to(own, copy=True))

    def _require_constant(self, name: str, leaves: list[object]) -> None:
        has_arrays = any(isinstance(leaf, Tensor | np.ndarray) for leaf in leaves)
        values: list[object] = [
            repr(leaf) for leaf in leaves if isinstance(leaf, int | float | str | bytes | np.number)
        ]
        if has_arrays or self._constants.setdefault(name, values) != values:
            raise OperatorError(
                f"the sites can't average {name!r} of the model: let get_extra_state return one tensor of floats, or "
                "keep these values in buffers",
                summary="the sites can't average the model's extra state",
            )
