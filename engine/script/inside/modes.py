"""Switches a script's model between training and evaluation, as the script itself would.

That may change weights. loralib's layers add their adapter to a weight in `eval()`, and subtract it in `train()`. A
schedule-free optimizer swaps in the average of its steps, which is its result. So a version always has the weights of
a model that trains and of optimizers that don't.
"""

from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer


class Modes:
    """The modes of a model's layers and of its optimizers."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._optimizers = WeakKeyDictionary[Any, bool]()  # whether each is in training mode

    def note_step(self, optimizer: Optimizer) -> None:
        """Follow the mode of an optimizer that has one. It trains when it takes its first step."""
        if optimizer not in self._optimizers and hasattr(optimizer, "eval") and hasattr(optimizer, "train"):
            self._optimizers[optimizer] = True
            self._follow(optimizer)

    def as_sent(self) -> ExitStack:
        """Give a block the weights in the form of a version."""
        return self._switched(is_training=True)

    def evaluating(self) -> ExitStack:
        return self._switched(is_training=False)

    @contextmanager
    def moving_together(self) -> Generator[None]:
        """If the block moves an optimizer's result, move the weights with which it trains by as much.

        A schedule-free optimizer derives them from its result. One that only swaps in an average doesn't, so each site
        would train on alone.
        """
        if not self._optimizers:
            yield
            return

        weights = [weight for each in self._optimizers for group in each.param_groups for weight in group["params"]]
        trained_before, results_before = self._both_forms(weights)
        yield
        _, results = self._both_forms(weights)
        with self._optimizers_in(is_training=True):
            for weight, trained, earlier, result in zip(weights, trained_before, results_before, results, strict=True):
                if weight.data.cpu().equal(trained):
                    weight.data.add_((result - earlier).to(weight))

    def _both_forms(self, weights: list[Tensor]) -> tuple[list[Tensor], list[Tensor]]:
        with self._optimizers_in(is_training=True):
            trained = [weight.data.to("cpu", copy=True) for weight in weights]
        with self._optimizers_in(is_training=False):
            return trained, [weight.data.to("cpu", copy=True) for weight in weights]

    def _follow(self, optimizer: Any) -> None:
        train: Callable[..., object] = optimizer.train
        evaluate: Callable[..., object] = optimizer.eval

        def noting_train(*arguments: object, **options: object) -> object:
            result = train(*arguments, **options)
            self._optimizers[optimizer] = bool(next(iter(arguments), options.get("mode", True)))
            return result

        def noting_eval(*arguments: object, **options: object) -> object:
            result = evaluate(*arguments, **options)
            self._optimizers[optimizer] = False
            return result

        optimizer.train = noting_train
        optimizer.eval = noting_eval

    def _is_training(self, optimizer: Any) -> bool:
        """The package schedulefree has the mode in the optimizer's state, so `load_state_dict` changes it too."""
        return bool(optimizer.param_groups[0].get("train_mode", self._optimizers[optimizer]))

    def _switched(self, *, is_training: bool) -> ExitStack:
        with ExitStack() as modes:
            modes.enter_context(self._optimizers_in(is_training=False))
            modes.enter_context(self._layers_in(is_training=is_training))
            return modes.pop_all()

    def _optimizers_in(self, *, is_training: bool) -> ExitStack:
        with ExitStack() as modes:
            for optimizer in [each for each in self._optimizers if self._is_training(each) != is_training]:
                switch, switch_back = (
                    (optimizer.train, optimizer.eval) if is_training else (optimizer.eval, optimizer.train)
                )
                switch()
                modes.callback(switch_back)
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
