"""Optimizer steps that a script takes after its round has ended."""

from collections.abc import Mapping

from torch import Tensor
from torch.optim import Optimizer

from .model_tensors import ModelTensors
from .own_model import OwnModel
from .progress import Progress


class LateSteps:
    """A loop that accumulates gradients may step once more after its last batch. That step waits for the next epoch.

    So the validation sees the shared model, and the last batches still count.

    Attributes:
        trained: The other steps since the training has ended, which have new gradients.
    """

    def __init__(self, tensors: ModelTensors, progress: Progress, own_model: OwnModel) -> None:
        self._tensors = tensors
        self._progress = progress
        self._own_model = own_model
        self._held_changes: dict[str, Tensor] = {}
        self.end_training(None)

    def end_training(self, shared_weights: Mapping[str, Tensor] | None) -> None:
        """Note the end of an epoch's training, with the weights that the model has got if that has ended a round."""
        self.trained = 0
        self._shared_weights = shared_weights
        self._backward_passes = self._progress.backward_passes
        self._stepped = set[Optimizer]()

    def hold(self, optimizer: Optimizer) -> bool:
        """Return whether a step has only applied gradients from before the end. If so, undo it until the next epoch."""
        if optimizer in self._stepped or self._progress.backward_passes != self._backward_passes:
            self.trained += 1
            return False

        self._stepped.add(optimizer)
        if self._shared_weights is not None:
            with self._own_model.paused():
                for name, stepped in self._tensors.copy().items():
                    if stepped.is_floating_point() and name in self._shared_weights:
                        change = (stepped - self._shared_weights[name]).nan_to_num(0.0)  # a mask may have -inf
                        self._held_changes[name] = self._held_changes.get(name, 0) + change
                self._tensors.load(self._shared_weights)
            self._own_model.note_shared_weights()
        return True

    def begin_epoch(self) -> None:
        if self._held_changes:
            with self._own_model.paused():
                tensors = self._tensors.current()
            for name, change in self._held_changes.items():
                tensors[name].add_(change.to(tensors[name].device))
            self._held_changes = {}
