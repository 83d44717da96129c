"""Switches a script's model between training and evaluation, as the script itself would.

That may change weights. loralib's layers add their adapter to a weight in `eval()`, and subtract it in `train()`. A
schedule-free optimizer swaps in the average of its steps, which is its result. So a version always has the weights of
a model that trains and of optimizers that don't.
"""

from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from typing import Any
from weakref import WeakSet

import torch
from torch import nn
from torch.optim import Optimizer


class Modes:
    """The modes of a model's layers and of its optimizers."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._optimizers = WeakSet[Any]()

    def note_step(self, optimizer: Optimizer) -> None:
        if hasattr(optimizer, "eval"):
            self._optimizers.add(optimizer)

    def as_sent(self) -> ExitStack:
        """Give a block the weights in the form of a version."""
        return self._switched(is_training=True)

    def evaluating(self) -> ExitStack:
        return self._switched(is_training=False)

    def _switched(self, *, is_training: bool) -> ExitStack:
        with ExitStack() as modes:
            for optimizer in filter(_is_training, self._optimizers):
                optimizer.eval()
                modes.callback(optimizer.train)
            modes.enter_context(self._layers_in(is_training=is_training))
            return modes.pop_all()

    @contextmanager
    def _layers_in(self, *, is_training: bool) -> Generator[None]:
        modes = [(layer, layer.training) for layer in self._model.modules()]
        if all(mode == is_training for _, mode in modes):
            yield
            return

        with torch.no_grad():
            self._model.train(is_training)
        yield
        with torch.no_grad():
            for layer, mode in modes:  # parents come first, and also switch their children
                if layer.training != mode:
                    layer.train(mode)


def _is_training(optimizer: Any) -> bool:
    return bool(optimizer.param_groups[0].get("train_mode", getattr(optimizer, "train_mode", False)))
