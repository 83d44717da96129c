"""Follows a script's loops over its training loader, and tells when one has taken a step or has ended."""

from collections.abc import Callable, Generator, Iterator, Sized
from contextlib import ExitStack, closing
from functools import partial

from torch.utils.data import DataLoader

from ...compute.ranks import Ranks
from ...data.sources import is_map_style
from .course import Course, Position
from .frames import is_leaving_loop
from .hidden_passes import HiddenPasses
from .loader_classes import Fetching, SizedBatches, loader_classes
from .own_loaders import has_batches
from .patches import Patch
from .progress import Progress
from .training_data import count_examples, describe_loader, named_parts
from .uneven_inputs import UnevenInputs

MOST_IDLE_BATCHES = 32  # in a row; a script may add up the losses of several, or prefetch them
Iterate = Callable[[object], Iterator[object]]


class TrainingLoops:
    """Watches the loader that the script has named, or else any DataLoader with its number of examples.

    A loop counts if the script trains in it, so a pass that only measures neither ends a round nor is repeated.

    Attributes:
        last_loader: That of the last loop.
        uneven_inputs: Calls `on_end` once all processes can end the loop.
    """

    def __init__(
        self,
        course: Course,
        hidden: HiddenPasses,
        progress: Progress,
        *,
        hides_passes: Callable[[], bool],
        on_end: Callable[[], None],
        on_step: Callable[[], object],
        on_idle: Callable[[], None],
    ) -> None:
        """`on_step` is called between two batches, if the script has used all its gradients.

        `on_idle` is called if a loop that has trained continues without training.
        """
        self.last_loader: object = None
        self.uneven_inputs = UnevenInputs(course, on_end)
        self._course = course
        self._hidden = hidden
        self._progress = progress
        self._hides_passes = hides_passes
        self._on_step = on_step
        self._on_idle = on_idle
        self._patches = ExitStack()
        self._fetching = Fetching()
        self._named: object = None
        self._examples = 0
        self._has_several_loaders = False
        self._follows_passes = False
        self._open_loops: dict[object, int] = {}  # those of this epoch, each with the training before it

    def watch(self, data: object, examples: int, ranks: Ranks) -> None:
        """Begin at the script's loop. Of several named loaders, the last one counts."""
        loaders = [part for part in named_parts(data) if has_batches(part)]
        self._named = loaders[-1] if loaders else None
        self._has_several_loaders = len(loaders) > 1
        self._examples = examples
        self._ranks = ranks

        for loader_class in loader_classes("__iter__", self._named):
            self._patches.enter_context(Patch.LOADER_ITER.replaced_by(self._iterate, loader_class))
        if ranks.world > 1:
            self._patches.enter_context(self.uneven_inputs.watching(ranks))

    def follow_hidden_passes(self) -> None:
        """From now on, give a loader the length of all passes that its last loop has had."""
        if not self._follows_passes:
            self._follows_passes = True
            for loader_class in loader_classes("__len__", self._named):
                self._patches.enter_context(Patch.LOADER_LEN.replaced_by(self._length, loader_class))

    def end_epoch(self) -> None:
        self._open_loops.clear()
        self._hidden.forget_loop()

    def _is_for_training(self, loader: object) -> bool:
        if self._fetching.is_active or not self._progress.is_in_script_thread:
            return False
        if loader is self._named:
            return True
        is_countable = isinstance(loader, DataLoader) and is_map_style(loader.dataset)
        return is_countable and not self._has_several_loaders and count_examples(loader) == self._examples

    def _length(self, length: Callable[[object], int], loader: object) -> int:
        passes = self._hidden.last_passes if loader is self.last_loader and not self._fetching.is_active else 1
        with self._fetching:  # a subclass may ask its base
            return round(length(loader) * passes)

    def _iterate(self, iterate: Iterate, loader: object) -> Iterator[object]:
        if not self._is_for_training(loader):
            return iterate(loader)

        self._hidden.last_passes = 1
        is_within_training_loop = any(self._progress.training > before for before in self._open_loops.values())
        is_training = self._course.position is Position.TRAINING and not is_within_training_loop
        with self._fetching:
            first_pass = iterate(loader)
        if not is_training:
            return first_pass

        self.last_loader = loader
        loop = object()
        self._open_loops[loop] = self._progress.training
        batches = self._loop(loop, self._all_passes(loop, loader, first_pass, iterate))
        return _Batches(first_pass, batches)  # pyright: ignore[reportArgumentType]: that of a DataLoader has a length

    def _all_passes(
        self, loop: object, loader: object, first_pass: Iterator[object], iterate: Iterate
    ) -> Generator[object]:
        unused_passes = [first_pass]

        def read_pass() -> Generator[object]:
            return self._fetching.each(unused_passes.pop if unused_passes else partial(iterate, loader))

        if not self._hides_passes() or self._has_several_loaders or not isinstance(loader, Sized) or not len(loader):
            return read_pass()
        facts = describe_loader(loader, self._examples, self._ranks.world)
        return self._hidden.batches(loader, facts, read_pass, partial(self._has_trained_in, loop))

    def _loop(self, loop: object, batches: Generator[object]) -> Iterator[object]:
        idle_batches = 0
        try:
            with closing(batches):
                for batch in batches:
                    training_before = self._progress.training
                    yield batch
                    if not self._has_trained_in(loop) or not self._progress.is_in_script_thread:
                        continue

                    idle_batches = 0 if self._progress.training > training_before else idle_batches + 1
                    if idle_batches >= MOST_IDLE_BATCHES:
                        self._on_idle()
                    if not self._progress.unused_gradients:
                        self._on_step()
        except GeneratorExit:
            if is_leaving_loop():  # with `break`, or because another loader of a `zip` has ended
                self._end(loop)
            raise
        self._end(loop)

    def _has_trained_in(self, loop: object) -> bool:
        """Return False also for a loop of an earlier epoch, as an endless iterator has."""
        return loop in self._open_loops and self._progress.training > self._open_loops[loop]

    def _end(self, loop: object) -> None:
        has_trained = self._has_trained_in(loop) and self._progress.is_in_script_thread
        self._open_loops.pop(loop, None)
        if has_trained:
            self._hidden.note_end_of_loop()
            self.uneven_inputs.end_loop()


class _Batches(SizedBatches):
    """The iterator of a training loop. It also has the length and the attributes of the loader's own."""

    def __getattr__(self, name: str) -> object:
        return getattr(self._sized, name)
