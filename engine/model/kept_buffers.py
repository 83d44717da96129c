"""The buffers with persistent=False, which a site keeps between rounds like attributes.

A script that calls `load_state_dict` on the same model in each round keeps them too. Most are constants or caches. A
running statistic among them is missing from the saved model, so Murmur must tell it apart from a cache.
"""

import logging
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, nn

from ..compute.devices import CPU
from ..compute.randomness import seeded
from ..compute.trees import change_tensors, clone_tensors, tensors_of
from ..compute.undo import untraced
from .saved_layers import SavedLayer, are_identical
from .side_effects import ModelState

log = logging.getLogger(__name__)

TOLERANCE = 1e-4  # relative difference between two passes with the same inputs; on a GPU, they need not be identical


class KeptBuffers:
    """A model's non-persistent buffers, compared with those of a newly built model."""

    def __init__(self, module: nn.Module) -> None:
        """Record the module as `model()` has built it."""
        self._module = module
        self._initial_layers = {path: SavedLayer(layer) for path, layer in module.named_modules()}
        self._judged = set[str]()

    @property
    def names(self) -> set[str]:
        """The names of all of them."""
        buffer_names = {name for name, _ in self._module.named_buffers()}
        return buffer_names - self._module.state_dict().keys() if buffer_names else buffer_names

    def changed(self) -> dict[str, Tensor]:
        """Return those that a new model has with other values, or not at all."""
        return {
            f"{path}.{name}".lstrip("."): buffer
            for path, layer in self._initial_layers.items()
            for name, buffer in layer.changed().items()
        }

    def reset(self) -> None:
        """Give the changed ones their initial values, together with the attributes of their layers."""
        self._reset(self.changed())

    def find_statistic(self, inputs: Callable[[], Any], device: torch.device) -> str | None:
        """Return the name of a changed buffer that is no cache, and without which the model gives other outputs.

        Each buffer is judged once, after the first training that changes it.

        Args:
            inputs: Returns the inputs of a few examples, on the model's device.
            device: That device.
        """
        names = self.changed().keys() - self._judged
        if not names:
            return None
        self._judged |= names

        try:
            batch = inputs()
            suspects = sorted(names - self._caches(batch, device))
            return next((name for name in suspects if self._affects_output(name, batch, device)), None)
        except Exception as error:  # a trial must not stop a model that trains
            fields = {"check": f"the saved model does not need {min(names)!r}", "why": type(error).__name__}
            log.warning("a check after training was skipped", extra=fields)
            return None

    def _caches(self, batch: Any, device: torch.device) -> set[str]:
        """Return the buffers that a new model fills in evaluation, whatever the values of earlier inputs were.

        Comparing outputs is not enough for these: dynamic rotary embeddings also depend on the longest input so far.
        """

        def filled_by(*batches: Any) -> dict[str, Tensor]:
            with untraced(ModelState(self._module)), seeded(seed=0, device=device):
                self._module.eval()
                for layer in self._initial_layers.values():
                    layer.restore()
                for inputs in batches:
                    self._outputs(inputs)
                return {name: buffer.detach().clone() for name, buffer in self.changed().items()}

        other_batch = change_tensors(batch, lambda tensor: tensor / 2 + 0.25 if tensor.is_floating_point() else tensor)
        alone = filled_by(batch)
        after_other = filled_by(other_batch, batch)
        return {name for name in alone.keys() & after_other.keys() if are_identical(alone[name], after_other[name])}

    def _affects_output(self, name: str, batch: Any, device: torch.device) -> bool:
        """Return whether the model gives other outputs if this buffer's layer is as in a new model."""
        with untraced(ModelState(self._module)), seeded(seed=0, device=device):
            self._module.eval()
            as_trained = self._outputs(batch)
        with untraced(ModelState(self._module)), seeded(seed=0, device=device):
            self._module.eval()
            self._reset([name])
            as_saved = self._outputs(batch)
        return len(as_trained) != len(as_saved) or not all(map(_are_close, as_trained, as_saved, strict=True))

    def _reset(self, names: Iterable[str]) -> None:
        for path in {name.rpartition(".")[0] for name in names}:
            self._initial_layers[path].restore()

    def _outputs(self, batch: Any) -> list[Tensor]:
        with torch.enable_grad():  # some models differentiate in forward()
            output = self._module(clone_tensors(batch))
        return [tensor.detach().to(CPU, copy=True) for tensor in tensors_of(output)]


def _are_close(first: Tensor, second: Tensor) -> bool:
    if first.shape != second.shape or not first.is_floating_point():
        return first.equal(second)
    first, second = (tensor.double().nan_to_num(nan=0, posinf=0, neginf=0) for tensor in (first, second))
    return bool((first - second).norm() <= TOLERANCE * first.norm())
