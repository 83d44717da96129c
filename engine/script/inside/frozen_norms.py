"""Holds a script's BatchNorm layers in evaluation mode for a round, whatever its `model.train()` says."""

from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager

from torch import nn

from .patches import Patch


@contextmanager
def holding_in_evaluation(model: nn.Module, layers: Sequence[nn.Module]) -> Generator[None]:
    """Hold these layers of a model in the block. Afterwards, they have the modes that the script has given them.

    A layer is released at once if the script resets its statistics, as `swa_utils.update_bn` does to measure them.
    """
    held = set(layers)
    parents = {layer: parent for parent in model.modules() for layer in parent.children() if layer in held}
    if not parents:
        yield
        return

    # Lightning ends a validation without calling `train`, so a layer's own last mode would not do.
    follows_parent = {layer: layer.training or not parent.training for layer, parent in parents.items()}

    def release(layer: nn.Module) -> None:
        layer.training = parents.pop(layer).training and follows_parent[layer]

    def train(set_mode: Callable[[nn.Module, bool], nn.Module], layer: nn.Module, mode: bool = True) -> nn.Module:
        if layer not in parents:
            return set_mode(layer, mode)
        if mode or parents[layer].training:
            follows_parent[layer] = mode
        set_mode(layer, mode)  # for its children, such as a dropout
        layer.training = False
        return layer

    def reset(reset_statistics: Callable[[nn.Module], None], layer: nn.Module) -> None:
        reset_statistics(layer)
        if layer in parents:
            release(layer)

    for layer in parents:
        layer.training = False
    try:
        with Patch.NORM_MODE.replaced_by(train), Patch.NORM_RESET.replaced_by(reset):
            yield
    finally:
        for layer in [*parents]:
            release(layer)
