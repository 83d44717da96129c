"""Gives a script's training loader the length that `auto` trains in an epoch, which is that of pooled training.

The loader stays the same object. Its class answers `len` and `iter` differently for it, and for the loaders that a
library builds around its sampler, as `accelerator.prepare` does.

Only a loop that trains gets the repeated batches. One that measures gets a single pass, and the rest of its function
gets that length. So `total / len(loader)` and `correct / len(dataset)` are both right after it. Before the loop, that
ends when the script creates a module or an optimizer, because it then plans its training.
"""

import inspect
import math
import sys
from collections.abc import Callable, Collection, Iterator, Sized
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch.utils.data import DataLoader

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.pace import EpochPlan, Pace

from .early_lengths import EarlyLength, Places, noting_new_objects
from .frames import script_frames
from .loader_classes import Fetching, SizedBatches, loader_classes
from .long_epochs import LongEpochs
from .own_loaders import has_batches, unwrapped
from .pass_orders import PassOrders, samplers_of
from .patches import Patch
from .training_data import count_examples, describe_loader, first_dataset, has_examples, parts_of


@dataclass(frozen=True, kw_only=True, slots=True)
class TrainingLoader:
    """A loader that is to have the true length.

    Attributes:
        loader: None if a plain loop creates its loaders itself.
        examples: Those of the site.
        accumulated: The batches of a trainer's optimizer step.
        most_rounds: Those into which the trainer's epochs can be divided, if it knows that.
        is_of_trainer: Whether no other loader counts.
        is_explicit: Whether the script has given it to `murmur.loader`.
    """

    loader: Any
    examples: int
    accumulated: int = 1
    most_rounds: int | None = None
    is_of_trainer: bool = False
    is_explicit: bool = False


def has_opacus() -> bool:
    """Return whether the script may have a privacy budget, which repeated data would exceed."""
    return "opacus" in sys.modules


class LongLoaders:
    """The training loaders of a script or its trainer. Without a `pace`, they stay as they are."""

    def __init__(self, epochs: LongEpochs, pace: Pace | None, processes: Callable[[], int]) -> None:
        self.pace = pace
        self.named: TrainingLoader | None = None
        self._epochs = epochs
        self._processes = processes
        self._fetching = Fetching()
        self._patches = ExitStack()
        self._patched = set[tuple[type, Patch]]()
        self._early_loaders = WeakKeyDictionary[DataLoader[Any], None]()  # in the order of their creation
        self._early_lengths: list[EarlyLength] = []
        self._other_loaders: WeakSet[DataLoader[Any]] | None = None  # a plain loop's, once it has named its data
        self._before_first_length: Callable[[Any], str] | None = None
        self._measured: tuple[object, FrameType | None] | None = None

    @property
    def is_used(self) -> bool:
        return self.named is not None and self.pace is not None and not has_opacus()

    @property
    def is_after_repeated_loop(self) -> bool:
        """Whether the script's own code runs, and its last loop over a training loader has had all passes."""
        return not self._fetching.is_active and self._measured is None

    def watch(self, known_places: Collection[str], on_known: Callable[[Any], None], *, until: ExitStack) -> None:
        """Note which lengths the script reads. At a place of a training loader, first pass that to `on_known`."""
        places = Places()

        def before_first_length(loader: Any) -> str:
            place = places.visit()
            if place in known_places and self.named is None:
                on_known(loader)
            return place

        self._before_first_length = before_first_length
        until.callback(setattr, self, "_before_first_length", None)
        until.enter_context(noting_new_objects(self._note_new_loader, on_module=self.forget_measurement))

    def lengthen(self, named: TrainingLoader) -> None:
        self.named = replace(named, loader=unwrapped(named.loader))
        self._follow_classes(self.named.loader)

    def name_at_loop(self, data: object, examples: int) -> tuple[list[str], bool]:
        """Take the loaders of a plain loop's data.

        Returns:
            The places at which the script has read their lengths, and whether it has got a wrong one anywhere.

        Raises:
            OperatorError: The script has given `murmur.loader` other data.
        """
        loaders = [part for part in parts_of(data) if has_batches(part)]
        matching = [loader for loader in self._early_loaders if has_examples(loader, examples)]
        of_dataset = [loader for loader in matching if loader.dataset is first_dataset(data)]
        own = loaders or of_dataset or matching

        if self.named and self.named.is_explicit:
            self._require_examples(self.named.loader, examples)
            self.named = replace(self.named, examples=examples)
        elif len(loaders) > 1 or not all(isinstance(loader, Sized) for loader in loaders):
            self.named = None
        else:
            self.named = TrainingLoader(loader=next(iter(own), None), examples=examples)
        self._other_loaders = WeakSet(loader for loader in matching if not any(loader is each for each in own))
        self._follow_classes(self.named and self.named.loader)

        lengths, self._early_lengths = self._early_lengths, []
        places = [length.place for length in lengths if self._is_for_training(length.loader)]
        return places, any(length.is_of_training != (length.place in places) for length in lengths)

    def early_loaders(self) -> list[DataLoader[Any]]:
        """Return those that the script has created before its loop, and still has."""
        return [loader for loader in self._early_loaders if hasattr(loader, "dataset")]

    def use_pace(self, pace: Pace | None) -> bool:
        """Follow another pace, and return whether the length has stayed the same."""
        length_before = self.length()
        self.pace = pace
        return self.length() == length_before

    def length(self) -> int:
        """Return the batches of an epoch, or 0 if no loader is long."""
        loader = self.named and self.named.loader
        return self._plan(loader).length if self.is_used and loader is not None else 0

    def own_length(self) -> int:
        """Return the batches of one pass."""
        assert self.named is not None
        with self._fetching:
            return len(self.named.loader)

    def unchanged(self) -> Fetching:
        """Return a context in which all loaders have their own length and one pass."""
        return self._fetching

    def forget_measurement(self) -> None:
        self._measured = None

    def _note_new_loader(self, loader: object) -> None:
        self._follow_classes(loader)
        if isinstance(loader, DataLoader):
            self._early_loaders[loader] = None

    def _follow_classes(self, loader: object) -> None:
        """Replace the methods of this loader's class, and of all classes of loaders that are imported by now."""
        for patch, replacement in ((Patch.LOADER_ITER, self._iterate), (Patch.LOADER_LEN, self._length)):
            for loader_class in loader_classes(patch.value.name, loader):
                if (loader_class, patch) not in self._patched:
                    self._patched.add((loader_class, patch))
                    self._patches.enter_context(patch.replaced_by(replacement, loader_class))

    def _require_examples(self, loader: object, examples: int) -> None:
        with self._fetching:
            if count_examples(loader) != examples:
                raise OperatorError(
                    "murmur.loader and murmur.epochs have got different data: give both the training loader"
                ).without_data()

    def _is_for_training(self, loader: object) -> bool:
        named = self.named
        if named is None or has_opacus():
            return False
        if loader is named.loader or named.is_of_trainer:
            return loader is named.loader
        if named.loader is not None and [*samplers_of(loader)][-1] is [*samplers_of(named.loader)][-1]:
            return True
        others = self._other_loaders
        return others is not None and has_examples(loader, named.examples) and loader not in others

    def _is_long(self, loader: object) -> bool:
        return self.pace is not None and self._is_for_training(loader)

    def _is_left_alone(self, loader: object) -> bool:
        """Return True within Murmur's own calls, and for a wrapper, which follows the loader in it."""
        return self._fetching.is_active or unwrapped(loader) is not loader

    def _length(self, own_length: Callable[[Any], int], loader: Any) -> int:
        if self._is_left_alone(loader):
            return own_length(loader)

        with self._fetching:  # a subclass may ask its base
            length = own_length(loader)
        if self._has_just_measured(loader):
            return length

        is_first = self._before_first_length and not any(loader is early.loader for early in self._early_lengths)
        if self._before_first_length and is_first:
            place = self._before_first_length(loader)
            early = EarlyLength(loader=loader, place=place, is_of_training=self._is_for_training(loader))
            self._early_lengths.append(early)
        return self._plan(loader).length if self._is_long(loader) else length

    def _has_just_measured(self, loader: object) -> bool:
        measured_loader, function = self._measured or (None, None)
        return measured_loader is loader and any(frame is function for frame in script_frames())

    def _iterate(self, iterate: Callable[[Any], Iterator[object]], loader: Any) -> Iterator[object]:
        if self._is_left_alone(loader):
            return iterate(loader)
        if self._is_long(loader):
            return SizedBatches(loader, self._batches(iterate, loader))
        if self._before_first_length is None:
            return iterate(loader)

        with self._fetching:  # the loader may read its own length
            batches = iterate(loader)
        return SizedBatches(batches, self._one_pass(loader, lambda: batches))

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

    def _one_pass(self, loader: object, iterate: Callable[[], Iterator[object]]) -> Iterator[object]:
        yield from self._fetching.each(iterate)
        self._note_measurement(loader)

    def _note_measurement(self, loader: object) -> None:
        functions = (frame for frame in script_frames() if not frame.f_code.co_flags & inspect.CO_GENERATOR)
        self._measured = (loader, next(functions, None))

    def _batches(self, iterate: Callable[[Any], Iterator[object]], loader: Any) -> Iterator[object]:
        """Yield those of one loop. Its first batch shows where it is, because a trainer may begin it before a round."""
        named = self.named
        assert named is not None
        has_gradients = named.is_of_trainer or torch.is_grad_enabled()
        if self._fetching.is_active or not self._epochs.may_train or not has_gradients:
            yield from self._one_pass(loader, lambda: iterate(loader))
            return

        def read_pass(number: int) -> Iterator[object]:
            orders.begin_pass(number)
            return self._fetching.each(lambda: iterate(loader))

        self.forget_measurement()
        is_of_accelerate = hasattr(loader, "end_of_dataloader")
        batches = self._epochs.batches(self._plan(loader), named.accumulated, read_pass)
        with closing(PassOrders(loader)) as orders, closing(batches), ExitStack() as at_end:
            if is_of_accelerate:
                at_end.callback(loader.end)
            for batch, is_last in batches:
                if is_of_accelerate:  # it would take a step at the end of each pass
                    loader.end_of_dataloader = is_last
                yield batch
        if not self._epochs.has_trained_in_loop:
            self._note_measurement(loader)
