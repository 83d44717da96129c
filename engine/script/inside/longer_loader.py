"""Gives a plain loop the passes of an epoch: its training loader has the batches of all of them."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from torch.utils.data import DataLoader

from ...data.sources import is_map_style
from ...task.error_text import is_task_file
from ...task.replacing import replacing
from .model_uses import ModelUses
from .passes import Passes
from .progress import Progress
from .training_data import batch_size_of, count_examples, parts_of
from .variables import Variables

WHOLE_EPOCH = 0.9  # of the last epoch's backward passes; a loop may skip a few batches


class LongerLoader:
    """Repeats the DataLoader over which a script trains an epoch. A pass that only measures is not repeated.

    Attributes:
        last_passes: Those of the loader's last use, once that has ended. Its length follows them, so that
            `total / len(loader)` stays a mean. Until then, a schedule may read the length of one pass.
        stops_early: Whether the last epoch's loop has not asked for the loader's end, and so would take no more.
    """

    def __init__(self, passes: Passes, progress: Progress, uses: ModelUses, stack: ExitStack) -> None:
        self.last_passes = 1
        self.stops_early = False
        self._passes = passes
        self._progress = progress
        self._uses = uses
        self._stack = stack
        self._loader: Any = None
        self._examples = 0
        self._epochs = 0

    def watch(self, data: Any, examples: int) -> None:
        """Begin with the loader that the script has named, or else with any that has its number of examples."""
        loaders = [part for part in parts_of(data) if isinstance(part, DataLoader)]
        if self._examples or len(loaders) > 1:
            return
        self._examples = examples
        self._loader = loaders[0] if loaders else None
        loader_class = type(self._loader) if loaders else DataLoader
        self._stack.enter_context(replacing(loader_class, "__iter__", self._iterate))
        self._stack.enter_context(replacing(loader_class, "__len__", self._length))

    def end_epoch(self) -> None:
        self.last_passes = 1
        self._epochs += 1

    def _is_for_training(self, loader: Any) -> bool:
        if not self._progress.is_in_script_thread:
            return False
        if self._loader is not None:
            return loader is self._loader
        return is_map_style(loader.dataset) and count_examples(loader) == self._examples

    def _length(self, length: Callable[[Any], int], loader: Any) -> int:
        if not self._is_for_training(loader):
            return length(loader)
        return length(loader) * self.last_passes

    def _iterate(self, iterate: Callable[[Any], Iterator[Any]], loader: Any) -> Iterator[Any]:
        if not self._is_for_training(loader):
            return iterate(loader)
        self.last_passes = 1
        if self._uses.passes_so_far:  # the epoch has trained already
            return iterate(loader)
        return self._one_pass(iterate(loader)) if self.stops_early else self._all_passes(iterate, loader)

    def _all_passes(self, iterate: Callable[[Any], Iterator[Any]], loader: Any) -> Iterator[Any]:
        epoch = self._epochs
        variables = [*_variables_of_callers()]
        steps_before = 0

        def rewind() -> None:
            steps = self._progress.steps - steps_before
            accumulates = 2 * steps <= self._uses.passes_so_far + 1  # then a counter of batches may time the steps
            for of_caller in variables:
                of_caller.rewind_counters(most_steps=steps if accumulates else self._uses.passes_so_far)
            self._uses.end_epoch()

        for _ in self._passes.each(batch_size_of(loader), rewind):
            steps_before = self._progress.steps
            yield from self._one_pass(iterate(loader))
            if epoch != self._epochs:  # an endless iterator, of which each epoch takes a part
                return
            # A prefetcher ends a pass before its last batch has trained.
            least_steps = max(1, WHOLE_EPOCH * self._uses.passes_per_epoch - 1)
            if self._passes.begun == 1 and self._uses.passes_so_far < least_steps:
                self._passes.begun = 0
                break
        self.last_passes = self._passes.begun or 1

    def _one_pass(self, batches: Iterator[Any]) -> Iterator[Any]:
        for batch in batches:
            self.stops_early |= self._uses.passes_so_far > 0
            yield batch
        self.stops_early = False


def _variables_of_callers() -> Iterator[Variables]:
    frame = inspect.currentframe()
    while frame is not None:
        if is_task_file(Path(frame.f_code.co_filename)):
            yield Variables(frame)
        frame = frame.f_back
