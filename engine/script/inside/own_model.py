"""Warns if a script validates, copies or saves its site's own model, where its user expects the shared one."""

from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from murmur.protocol.script_warnings import Warn

from ...compute.raw_bytes import have_same_bytes
from ...shared.call_site import place_of
from ...task.check_result import Report, warning
from .course import Course, Position
from .frames import script_frames
from .patches import Patch
from .progress import Progress
from .saved_files import SavedFiles

Stack = dict[tuple[int, str], str]  # the script's frames, the innermost first: each one's identity and place


class _Use(NamedTuple):
    stack: Stack
    training: int  # `Progress.training` at that time


class OwnModel:
    """Watches the uses of a script's model. It changes nothing about the rounds."""

    def __init__(
        self, course: Course, progress: Progress, files: SavedFiles, findings: Report, stack: ExitStack
    ) -> None:
        self._course = course
        self._progress = progress
        self._files = files
        self._findings = findings
        self._patches = stack
        self._layer_ids = set[int]()
        self._parameters: list[nn.Parameter] = []
        self._is_paused = False
        self._training_when_shared = 0
        self._has_copied_own_weights = False
        self._last_step: Stack = {}
        self._use: _Use | None = None  # the first one since the script has last trained
        stack.enter_context(Patch.SAVE.replaced_by(self._save))

    def watch(self, model: nn.Module, *, is_trainer: bool) -> None:
        """Begin at the script's loop."""
        self._layer_ids = {*map(id, model.modules())}
        self._parameters = [*model.parameters()]
        self._patches.enter_context(Patch.STATE_DICT.replaced_by(self._copy))
        self._patches.enter_context(Patch.COPY.replaced_by(self._copy))
        self._patches.enter_context(Patch.LOAD.replaced_by(self._load))
        if not is_trainer:
            self._patches.enter_context(Patch.SET_MODE.replaced_by(self._set_mode))

    def watching_calls(self) -> ExitStack:
        """Also notice a call of the model without gradients, in this block. That costs time in every layer."""
        hooks = ExitStack()
        hooks.enter_context(register_module_forward_pre_hook(self._note_call))
        return hooks

    def note_step(self) -> None:
        self._last_step = _current_stack()

    def note_shared_weights(self) -> None:
        self._training_when_shared = self._progress.training

    @property
    def last_step(self) -> str:
        """The place of the script's last optimizer step."""
        return next(iter(self._last_step.values()), "")

    def warn_of_validation(self) -> None:
        """Warn if the script has used its model after the training of an epoch that only now ends its round."""
        use = self._use
        if use is None or use.training != self._progress.training or not self._last_step:
            return
        common_frames = (frame for frame in use.stack if frame in self._last_step)
        if frame := next(common_frames, None):
            remedy = Warn.USES_OWN_MODEL.value.remedy.replace("last step", f"last step in {self._last_step[frame]}")
            self._findings.add(warning(Warn.USES_OWN_MODEL, use.stack[frame], todo=remedy))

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

    def _note_use(self) -> None:
        training = self._progress.training
        is_first = self._use is None or self._use.training != training
        if is_first and self._course.position is Position.TRAINING and training != self._training_when_shared:
            self._use = _Use(_current_stack(), training)

    def _note_call(self, layer: nn.Module, _inputs: object) -> None:
        if not torch.is_grad_enabled() and id(layer) in self._layer_ids and self._is_watching:
            self._note_use()

    def _set_mode(
        self, train: Callable[[nn.Module, bool], nn.Module], layer: nn.Module, mode: bool = True
    ) -> nn.Module:
        if not mode and id(layer) in self._layer_ids and self._is_watching:
            self._note_use()
        return train(layer, mode)

    def _copy(self, read: Callable[..., object], layer: nn.Module, *arguments: object, **options: object) -> object:
        if id(layer) not in self._layer_ids or not self._is_watching:
            return read(layer, *arguments, **options)
        self._has_copied_own_weights |= self._files.are_replaced and self._has_own_weights
        with self.paused():  # it calls itself for each layer
            return read(layer, *arguments, **options)

    def _load(self, load: Callable[..., object], layer: nn.Module, *arguments: object, **options: object) -> object:
        if id(layer) in self._layer_ids and self._is_watching:
            self._warn_of_own_weights()
        return load(layer, *arguments, **options)

    def _save(self, save: Callable[..., None], obj: object, f: object, *arguments: object, **options: object) -> None:
        self._files.save(f, lambda file: save(obj, file, *arguments, **options))
        if self._is_watching:
            self._note_use()
            if self._has_copied_own_weights and (self._has_own_weights or self._has_copies(obj)):
                self._warn_of_own_weights()

    @property
    def _has_own_weights(self) -> bool:
        return self._progress.training != self._training_when_shared

    def _has_copies(self, saved: object) -> bool:
        """Return whether an object has other weights than the model has now."""
        if isinstance(saved, nn.Module):
            return id(saved) not in self._layer_ids
        if isinstance(saved, Mapping):
            return "param_groups" not in saved and any(map(self._has_copies, saved.values()))  # not an optimizer's
        if not isinstance(saved, torch.Tensor):
            return False
        alike = [parameter for parameter in self._parameters if parameter.shape == saved.shape]
        return bool(alike) and not any(have_same_bytes(parameter, saved) for parameter in alike)

    def _warn_of_own_weights(self) -> None:
        if self._has_copied_own_weights:
            self._findings.add(warning(Warn.COPIES_OWN_WEIGHTS, next(map(place_of, script_frames()), "")))


def _current_stack() -> Stack:
    return {(id(frame), frame.f_code.co_name): place_of(frame) for frame in script_frames()}
