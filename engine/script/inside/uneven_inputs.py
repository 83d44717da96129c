"""Delays the end of a training loop while processes with uneven inputs are within DDP's `Join`."""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial

from torch.distributed.algorithms.join import Join

from ...compute.ranks import Ranks
from .course import Course, Position
from .patches import Patch


class UnevenInputs:
    def __init__(self, course: Course, on_end: Callable[[], None]) -> None:
        self._course = course
        self._on_end = on_end
        self._open_joins: list[Join] = []
        self._has_loop_ended = False

    @property
    def is_in_join(self) -> bool:
        """Whether the processes answer each other's collectives, so that Murmur must add none."""
        return bool(self._open_joins)

    @contextmanager
    def watching(self, ranks: Ranks) -> Generator[None]:
        with Patch.JOIN_ENTER.replaced_by(self._enter), Patch.JOIN_EXIT.replaced_by(partial(self._exit, ranks)):
            yield

    def end_loop(self) -> None:
        """Call `on_end` now, or else at the end of the open join."""
        if self.is_in_join:
            self._has_loop_ended = True
        else:
            self._on_end()

    def _enter(self, enter: Callable[[Join], None], join: Join) -> None:
        enter(join)
        if self._course.position is Position.TRAINING:
            self._open_joins.append(join)

    def _exit(self, ranks: Ranks, exit_: Callable[..., None], join: Join, error_class: object, *error: object) -> None:
        """End the training here, where all processes arrive together, if the loop of any has ended."""
        exit_(join, error_class, *error)
        if join not in self._open_joins:
            return

        self._open_joins.remove(join)
        if error_class is None and not self.is_in_join:
            (ended_loops,) = ranks.sum([self._has_loop_ended])
            self._has_loop_ended = False
            if ended_loops:
                self._on_end()
