"""Follows a script's loops over its training loader, and tells when one has taken a step or has ended."""

from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing

from ...compute.ranks import Ranks
from .course import Course, Position
from .frames import current_instruction, is_leaving_loop
from .loader_classes import Fetching, SizedBatches, loader_classes
from .own_loaders import has_batches
from .patches import Patch
from .progress import Progress
from .training_data import has_examples, named_parts
from .uneven_inputs import UnevenInputs

Iterate = Callable[[object], Iterator[object]]


class TrainingLoops:
    """Watches the loader that the script has named, or else any DataLoader with its number of examples.

    A loop counts if the script trains in it, so a pass that only measures ends no round.

    Attributes:
        last_loader: That of the last loop.
        uneven_inputs: Calls `on_end` once all processes can end the loop.
    """

    def __init__(
        self, course: Course, progress: Progress, *, on_end: Callable[[], None], on_step: Callable[[], object]
    ) -> None:
        """`on_step` is called between two batches, if the script has used all its gradients and can pause."""
        self.last_loader: object = None
        self.uneven_inputs = UnevenInputs(course, on_end)
        self._course = course
        self._progress = progress
        self._on_step = on_step
        self._patches = ExitStack()
        self._fetching = Fetching()
        self._named: object = None
        self._examples = 0
        self._has_several_loaders = False
        self._open_loops: dict[object, int] = {}  # those of this epoch, each with the training before it

    def watch(self, data: object, examples: int, ranks: Ranks) -> None:
        """Begin at the script's loop. Of several named loaders, the last one counts."""
        loaders = [part for part in named_parts(data) if has_batches(part)]
        self._named = loaders[-1] if loaders else None
        self._has_several_loaders = len(loaders) > 1
        self._examples = examples

        for loader_class in loader_classes("__iter__", self._named):
            self._patches.enter_context(Patch.LOADER_ITER.replaced_by(self._iterate, loader_class))
        if ranks.world > 1:
            self._patches.enter_context(self.uneven_inputs.watching(ranks))

    def end_epoch(self) -> None:
        self._open_loops.clear()

    def _is_for_training(self, loader: object) -> bool:
        if self._fetching.is_active or not self._progress.is_in_script_thread:
            return False
        if loader is self._named:
            return True
        return not self._has_several_loaders and has_examples(loader, self._examples)

    def _iterate(self, iterate: Iterate, loader: object) -> Iterator[object]:
        if not self._is_for_training(loader):
            return iterate(loader)

        with self._fetching:
            batches = iterate(loader)
        return SizedBatches(batches, self._loop(loader, self._fetching.each(lambda: batches)))

    def _loop(self, loader: object, batches: Generator[object]) -> Iterator[object]:
        """Yield the batches. The first one shows where the loop is, because an engine may begin it before an epoch."""
        is_within_training_loop = any(self._progress.training > before for before in self._open_loops.values())
        if self._course.position is not Position.TRAINING or is_within_training_loop:
            yield from batches
            return

        self.last_loader = loader
        loop = object()
        fetched_at = current_instruction()
        self._open_loops[loop] = self._progress.training
        try:
            with closing(batches):
                for batch in batches:
                    yield batch
                    may_pause = self._progress.is_in_script_thread and not self.uneven_inputs.is_in_join
                    if may_pause and self._has_trained_in(loop) and not self._progress.unused_gradients:
                        self._on_step()
        except GeneratorExit:
            if is_leaving_loop(fetched_at):  # with `break`, or because another loader of a `zip` has ended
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
            self.uneven_inputs.end_loop()
