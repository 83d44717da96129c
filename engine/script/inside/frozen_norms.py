"""Holds a script's BatchNorm layers in evaluation mode for a round, whatever its `model.train()` says."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager

from torch import nn

from .patches import Patch


@contextmanager
def holding_in_evaluation(model: nn.Module, layers: Sequence[nn.Module]) -> Generator[None]:
    """Hold these layers of a model in the block. Afterwards, they have the modes that the script has given them."""
    held = set(layers)
    parents = {layer: parent for parent in model.modules() for layer in parent.children() if layer in held}
    if not parents:
        yield
        return

    # Lightning ends a validation without calling `train`, so a layer's own last mode would not do.
    follows_parent = {layer: layer.training or not parent.training for layer, parent in parents.items()}
    without_statistics = set[nn.Module]()  # `swa_utils.update_bn` resets them, and then calls `train` to measure them

    def reset(reset_statistics: Callable[[nn.Module], None], layer: nn.Module) -> None:
        reset_statistics(layer)
        without_statistics.add(layer)

    def train(set_mode: Callable[[nn.Module, bool], nn.Module], layer: nn.Module, mode: bool = True) -> nn.Module:
        set_mode(layer, mode)
        if layer not in parents:
            return layer
        if mode or parents[layer].training:
            follows_parent[layer] = mode
        layer.training = mode and layer in without_statistics
        without_statistics.discard(layer)
        return layer

    for layer in parents:
        layer.training = False
    try:
        with Patch.NORM_MODE.replaced_by(train), Patch.NORM_RESET.replaced_by(reset):
            yield
    finally:
        for layer, parent in parents.items():
            layer.training = parent.training and follows_parent[layer]
