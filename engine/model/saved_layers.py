"""Saves a layer's buffers together with its attributes.

A cache is often a buffer, and an attribute that says how much of it is filled. Resetting only the buffer would leave
an empty cache that the layer takes for a full one.
"""

# pyright: reportPrivateUsage=false
# torch has no public access to a module's empty buffers.

import torch
from torch import Tensor, nn

from ..compute.snapshot import Snapshot
from .side_effects import non_persistent_buffers, own_attributes
from .unsent_tensors import checksum_of


class SavedLayer:
    """A copy of one module's own attributes and non-persistent buffers, without those of its children."""

    def __init__(self, layer: nn.Module) -> None:
        """Save the layer as it is now."""
        self._layer = layer
        self._attributes = own_attributes(layer)
        # Containers are refilled in place, because other layers or the task may hold them too.
        containers = (value for value in self._attributes.values() if isinstance(value, dict | list | set))
        self._contents = Snapshot(containers)
        self._buffers = non_persistent_buffers(layer)
        self._values = {name: buffer.detach().clone() for name, buffer in self._buffers.items() if buffer is not None}

    def changed(self) -> dict[str, Tensor]:
        """Return the non-persistent buffers that have been changed or created since."""
        return {
            name: buffer
            for name, buffer in non_persistent_buffers(self._layer).items()
            if buffer is not None and not (name in self._values and are_identical(buffer, self._values[name]))
        }

    @torch.no_grad()
    def restore(self) -> None:
        """Give the layer its saved attributes and buffers again, and remove those that it has added."""
        layer = self._layer
        for name in own_attributes(layer):
            del vars(layer)[name]
        vars(layer).update(self._attributes)
        self._contents.restore()

        for name in non_persistent_buffers(layer).keys() - self._buffers.keys():
            delattr(layer, name)
        layer._buffers.update(self._buffers)
        for name, values in self._values.items():
            buffer = layer.get_buffer(name)
            if buffer.shape == values.shape:
                buffer.copy_(values)
            else:
                buffer.data = values.clone()


def are_identical(first: Tensor, second: Tensor) -> bool:
    """Return whether two buffers have the same shape and bits. Unlike torch.equal, it takes NaN and sparse tensors."""
    return first.shape == second.shape and checksum_of(first) == checksum_of(second)
