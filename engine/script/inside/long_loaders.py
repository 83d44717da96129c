"""Gives a script's training loader the length that `auto` trains in an epoch, which is that of pooled training.

The loader stays the same object. Its class answers `len` and `iter` differently for it, and for the loaders that a
library builds around its batch sampler, as `accelerator.prepare` does.
"""

import math
from collections.abc import Callable, Iterator, Sized
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from typing import Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.pace import EpochPlan, Pace

from .loader_classes import Fetching, SizedBatches, loader_classes
from .long_epochs import LongEpochs
from .pass_orders import PassOrders, samplers_of
from .patches import Patch
from .training_data import count_examples, describe_loader


@dataclass(frozen=True, kw_only=True, slots=True)
class TrainingLoader:
    """A loader that is to have the true length.

    Attributes:
        examples: Those of the site.
        accumulated: The batches of a trainer's optimizer step.
        most_rounds: Those into which the trainer's epochs can be divided, if it knows that.
        is_final: Whether no library will build another loader from it.
    """

    loader: Any
    examples: int
    accumulated: int = 1
    most_rounds: int | None = None
    is_final: bool = False


class LongLoaders:
    """The loaders that a script or its trainer has named. Without a `pace`, they stay as they are."""

    def __init__(self, epochs: LongEpochs, pace: Pace | None, processes: Callable[[], int]) -> None:
        self.pace = pace
        self.named: TrainingLoader | None = None
        self._epochs = epochs
        self._processes = processes
        self._fetching = Fetching()
        self._patches = ExitStack()
        self._patched = set[tuple[type, Patch]]()

    @property
    def is_used(self) -> bool:
        return self.named is not None and self.pace is not None

    def lengthen(self, named: TrainingLoader) -> None:
        self.named = named
        self.follow_new_classes()

    def follow_new_classes(self) -> None:
        """Replace the methods of all classes of loaders, also of those that were imported since."""
        if self.named is None or self.pace is None:
            return
        for patch, replacement in ((Patch.LOADER_ITER, self._iterate), (Patch.LOADER_LEN, self._length)):
            for loader_class in loader_classes(patch.value.name, self.named.loader):
                if (loader_class, patch) not in self._patched:
                    self._patched.add((loader_class, patch))
                    self._patches.enter_context(patch.replaced_by(replacement, loader_class))

    def use_pace(self, pace: Pace | None) -> bool:
        """Follow another pace, and return whether the length that the script has read still holds."""
        length_before = self.length()
        self.pace = pace
        self.follow_new_classes()
        return self.length() == length_before

    def length(self) -> int:
        """Return the batches of an epoch, or 0 if no loader is long."""
        return len(self.named.loader) if self.named and self.pace else 0

    def own_length(self) -> int:
        """Return the batches of one pass."""
        assert self.named is not None
        with self._fetching:
            return len(self.named.loader)

    def require_named(self, examples: int) -> None:
        """Raise OperatorError unless the long loader has the examples that the script's loop trains on."""
        named = self.named
        if named is None or named.is_final:
            return
        with self._fetching:
            own_examples = count_examples(named.loader)
        if own_examples != examples:
            raise OperatorError(
                "murmur.loader and murmur.epochs have got different data: give both the training loader"
            ).without_data()
        self.named = replace(named, examples=examples)

    def unchanged(self) -> Fetching:
        """Return a context in which all loaders have their own length and one pass."""
        return self._fetching

    def _is_long(self, loader: object) -> bool:
        named = self.named
        if named is None or self.pace is None or self._fetching.is_active:
            return False
        if loader is named.loader:
            return True
        batch_sampler = None if named.is_final else getattr(named.loader, "batch_sampler", None)
        return batch_sampler is not None and any(member is batch_sampler for member in samplers_of(loader))

    def _length(self, own_length: Callable[[Any], int], loader: Any) -> int:
        return self._plan(loader).length if self._is_long(loader) else own_length(loader)

    def _iterate(self, iterate: Callable[[Any], Iterator[object]], loader: Any) -> Iterator[object]:
        return SizedBatches(loader, self._batches(iterate, loader)) if self._is_long(loader) else iterate(loader)

    def _plan(self, loader: Sized) -> EpochPlan:
        """Plan an epoch in optimizer steps, so that no round ends between two batches of one."""
        named = self.named
        assert named is not None and self.pace is not None
        pace = self.pace.with_most_rounds(named.most_rounds)
        with self._fetching:
            in_batches = replace(describe_loader(loader, named.examples, self._processes()), continues=True)
        if not in_batches.batches:
            return EpochPlan(in_batches, (0,))
        if named.accumulated == 1:
            return pace.plan(in_batches)

        steps = math.ceil(in_batches.batches / named.accumulated)
        in_steps = replace(in_batches, batches=steps, accumulated=named.accumulated)
        sizes = pace.plan(in_steps).sizes
        if sizes == (steps,):  # a single pass, whose last step may be short
            return EpochPlan(in_batches, (in_batches.batches,))
        return EpochPlan(in_batches, tuple(size * named.accumulated for size in sizes))

    def _batches(self, iterate: Callable[[Any], Iterator[object]], loader: Any) -> Iterator[object]:
        assert self.named is not None
        is_of_accelerate = hasattr(loader, "end_of_dataloader")

        def read_pass(number: int) -> Iterator[object]:
            orders.begin_pass(number)
            return self._fetching.each(lambda: iterate(loader))

        batches = self._epochs.batches(self._plan(loader), self.named.accumulated, read_pass)
        with closing(PassOrders(loader)) as orders, closing(batches), ExitStack() as at_end:
            if is_of_accelerate:
                at_end.callback(loader.end)
            for batch, is_last in batches:
                if is_of_accelerate:  # it would take a step at the end of each pass
                    loader.end_of_dataloader = is_last
                yield batch
