"""Notices when a script has trained an epoch, and begins to validate, copy or save its model.

That is its first `eval`, `state_dict`, copy or `torch.save` after as many backward passes as its last epoch had, or at
first as its loader has batches. With DDP, it is the end of the loader, because only one process may validate or save.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from ...shared.call_site import place_of
from ...task.check_result import Report, yellow
from ...task.error_text import is_task_file
from ...task.replacing import replacing
from .progress import Progress
from .saved_files import SavedFiles

SAMPLED_WEIGHTS = 64


class ModelUses:
    """Watches the uses of a script's model.

    Attributes:
        passes_per_epoch: The backward passes that end an epoch's training, or 0 if they are unknown.
    """

    def __init__(
        self, progress: Progress, files: SavedFiles, findings: Report, stack: ExitStack, on_trained: Callable[[], None]
    ) -> None:
        self.passes_per_epoch = 0
        self._files = files
        self._progress = progress
        self._findings = findings
        self._on_trained = on_trained
        self._layer_ids = set[int]()
        self._parameters: list[nn.Parameter] = []
        self._is_trainer = False
        self._is_ddp = False
        self._is_paused = False
        self._has_copied_own_weights = False
        self._trained_sample: Tensor | None = None  # of the weights after the epoch's last step
        # The number of backward passes at each of these moments:
        self._epoch_start = 0
        self._last_step = 0
        self._last_version = 0

        stack.enter_context(replacing(nn.Module, "train", self._set_mode))
        stack.enter_context(replacing(nn.Module, "state_dict", self._copy))
        stack.enter_context(replacing(nn.Module, "__getstate__", self._copy))
        stack.enter_context(replacing(nn.Module, "load_state_dict", self._load))
        stack.enter_context(replacing(torch, "save", self._save))

    def watch(self, model: nn.Module, batches: int, *, is_trainer: bool, is_ddp: bool) -> None:
        """Begin at the script's loop. A library's trainer says itself when it has trained."""
        self.passes_per_epoch = batches
        self._layer_ids = {*map(id, model.modules())}
        self._parameters = [*model.parameters()]
        self._is_trainer = is_trainer
        self._is_ddp = is_ddp
        self._epoch_start = self._progress.passes
        self._progress.on_step = self._note_step
        self._progress.on_loader_end = self._note_loader_end

    @property
    def knows_epoch(self) -> bool:
        return self._is_trainer or self.passes_per_epoch > 0

    @property
    def passes_so_far(self) -> int:
        return self._progress.passes - self._epoch_start

    def end_epoch(self) -> None:
        self.passes_per_epoch = self.passes_so_far
        self._epoch_start = self._progress.passes

    def note_shared_weights(self) -> None:
        self._last_version = self._progress.passes

    def has_restored_own_weights(self) -> bool:
        """Return whether the script has replaced the shared model by a copy from before its pause."""
        has_trained_since = self._progress.passes != self._last_version
        return not has_trained_since and self._trained_sample is not None and self._has_trained_weights()

    @contextmanager
    def paused(self) -> Generator[None]:
        """Ignore Murmur's own uses of the model."""
        was_paused = self._is_paused
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = was_paused

    @property
    def _is_watching(self) -> bool:
        return bool(self._layer_ids) and not self._is_paused and self._progress.is_in_script_thread

    @property
    def _has_trained(self) -> bool:
        return not self._is_trainer and self.passes_so_far >= max(1, self.passes_per_epoch)

    def _note_step(self) -> None:
        self._last_step = self._progress.passes
        may_be_last = self._last_step - self._epoch_start >= self.passes_per_epoch
        self._trained_sample = self._sample() if may_be_last else None

    def _note_loader_end(self) -> None:
        if self._is_ddp and self._is_watching and self._has_trained and self._last_step == self._progress.passes:
            self._on_trained()

    def _note_use(self) -> None:
        if not self._is_ddp and self._has_trained and self._has_trained_weights():
            self._on_trained()

    def _has_trained_weights(self) -> bool:
        """Return False if the script has changed them since its last step, for example to a moving average."""
        return self._trained_sample is None or self._trained_sample.cpu().equal(self._sample().cpu())

    def _sample(self) -> Tensor:
        weight = next((weight for weight in reversed(self._parameters) if weight.requires_grad), torch.zeros(0))
        return weight.detach().flatten()[:SAMPLED_WEIGHTS].clone()

    def _set_mode(self, train: Callable[..., Any], layer: nn.Module, mode: bool = True) -> Any:
        if not mode and id(layer) in self._layer_ids and self._is_watching:
            self._note_use()
            with self.paused():  # it calls itself for each layer
                return train(layer, mode)
        return train(layer, mode)

    def _copy(self, read: Callable[..., Any], layer: nn.Module, *arguments: Any, **options: Any) -> Any:
        if id(layer) in self._layer_ids and self._is_watching:
            self._note_use()
            self._has_copied_own_weights |= self._files.are_replaced and self._progress.passes != self._last_version
            with self.paused():
                return read(layer, *arguments, **options)
        return read(layer, *arguments, **options)

    def _load(self, load: Callable[..., Any], layer: nn.Module, *arguments: Any, **options: Any) -> Any:
        if id(layer) in self._layer_ids and self._is_watching:
            self._warn_of_own_weights("loads")
        return load(layer, *arguments, **options)

    def _save(self, save: Callable[..., None], obj: Any, f: Any, *arguments: Any, **options: Any) -> None:
        if self._is_watching:
            self._note_use()
        self._files.save(f, lambda file: save(obj, file, *arguments, **options))
        if self._is_watching:
            self._warn_of_own_weights("saves")

    def _warn_of_own_weights(self, action: str) -> None:
        if not self._has_copied_own_weights:
            return
        frame = inspect.currentframe()
        while frame is not None and not is_task_file(Path(frame.f_code.co_filename)):
            frame = frame.f_back
        place = place_of(frame) if frame else "the script"
        problem = f"{place} {action} weights that may be one site's own, from the middle of a round"
        remedy = "save only after an epoch's training, with train.epochs = 1, or use the run's model"
        self._findings.add(yellow("model", problem, remedy))
