"""Reads the batches of a loader that has the length of `auto`'s epochs, and says where rounds end among them.

Only a position in the epoch moves. A site that has missed a round, or is out of time, jumps ahead.
"""

import math
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

from murmur.protocol.recipes.pace import EpochPlan
from murmur.protocol.recipes.timetable import Place

from .course import Course, Position
from .frames import script_frames
from .progress import Progress
from .variables import Variables

ReadPass = Callable[[int], Iterator[object]]  # begins the pass with this number
_WHOLE_EPOCH = Place(ended_epochs=0, part=0, ends_epoch=True)


@dataclass(kw_only=True, slots=True)
class Cursor:
    """Where one loop over the loader is.

    Attributes:
        accumulated: The batches of an optimizer step, if a trainer has said that; otherwise 1.
        position: The epoch's batches so far, with the one that the script has, and with those that were skipped.
        pause_at: Where the current round ends; None if it ends with the epoch.
        taken: The batches that the script has got in the current round.
        used: Those of them up to the last with which it has trained.
        skipped: Those that it has not got, since `take_skipped`.
        may_end_round: Whether a pass has just ended that has given the round enough different rows.
    """

    plan: EpochPlan
    accumulated: int
    position: int = 0
    pause_at: int | None = None
    taken: int = 0
    used: int = 0
    skipped: int = 0
    may_end_round: bool = False

    @property
    def is_at_end(self) -> bool:
        return self.position >= self.plan.length

    @property
    def fewest_batches(self) -> int:
        """Of a round. A plain loop pauses only after a step, whose batches may be among those of the next round."""
        return math.ceil(self.plan.loader.least_batches / 2)

    def begin_round(self, place: Place) -> None:
        self.plan = replace(self.plan, part=place.part)
        self.jump_to(self.plan.start)
        end = max(self.plan.start + self.plan.size, self.position + self.fewest_batches)
        self.pause_at = end if self.plan.later_sizes and not place.ends_epoch else None
        self.taken = self.used = 0
        self.may_end_round = False

    def jump_to(self, position: int) -> None:
        """Skip ahead, but never back."""
        self.skipped += max(0, position - self.position)
        self.position = max(position, self.position)

    def jump_to_last_step(self) -> None:
        """Leave only one step of the round. A trainer ends its epoch properly only after a step."""
        self.jump_to((self.pause_at or self.plan.length) - self.accumulated)

    def take_skipped(self) -> int:
        skipped = self.skipped
        self.skipped = 0
        return skipped


class LongEpochs:
    """The batches of the current epoch. `protocol/recipes/pace.py` decides how many each round has.

    Attributes:
        cursor: That of the last loop in which the script has trained, or may yet train.
        is_open: Whether the script is within that loop.
        is_returning: Whether the batches only lead a restarted script to its place.
    """

    def __init__(self, course: Course, progress: Progress) -> None:
        self.cursor: Cursor | None = None
        self.is_open = False
        self._course = course
        self._progress = progress
        self._training_before = 0
        self._training_before_batch = 0
        self._variables: list[Variables] = []  # of the functions around the loop, in which the script pauses
        self.end_round()

    @property
    def may_train(self) -> bool:
        """Whether a loop that begins now may be the epoch's training."""
        return self._course.position is Position.TRAINING and not (self.is_open and self.has_trained_in_loop)

    @property
    def has_trained_in_loop(self) -> bool:
        """Whether the script has trained since its last loop began."""
        return self._progress.training > self._training_before

    def batches(self, plan: EpochPlan, accumulated: int, read_pass: ReadPass) -> Generator[tuple[object, bool]]:
        """Yield one loop's batches, each with whether it is the last. A loop that only measures gets one pass."""
        cursor = Cursor(plan=plan, accumulated=accumulated)
        earlier_cursor = self.cursor
        self._open(cursor)
        try:
            yield from self._read(cursor, read_pass)
        finally:
            if self.cursor is cursor:
                self.is_open = False
                self._count_use(cursor)
                self.cursor = cursor if self.has_trained_in_loop else earlier_cursor

    def forget_loop(self) -> None:
        """Free the frames of an epoch that has ended."""
        self._variables = []

    @property
    def ends_round(self) -> bool:
        """Whether the round has its batches, and the epoch continues in the next."""
        cursor = self.cursor
        return self.is_open and cursor is not None and cursor.position >= (cursor.pause_at or cursor.plan.length + 1)

    @property
    def has_repeated(self) -> bool:
        """Whether the last epoch has more than one pass."""
        return self.cursor is not None and self.cursor.plan.length > self.cursor.plan.loader.batches

    @property
    def of_round(self) -> float:
        """The passes that the last epoch has had in this round."""
        cursor = self.cursor
        return cursor.taken / cursor.plan.loader.batches if cursor and cursor.taken else 1

    def has_filled_round(self) -> bool:
        """Return whether the script has trained on enough of this round's batches, and can do so in the next."""
        cursor = self.cursor
        if cursor is None:
            return False
        if self.is_open:
            self._count_use(cursor)
        return cursor.used >= cursor.fewest_batches and (self.is_open or self._place.ends_epoch)

    def begin_round(self, place: Place, is_out_of_time: Callable[[], bool], *, continues_epoch: bool) -> None:
        """Prepare the round at this place in its epoch. An open epoch that it doesn't continue ends soon."""
        self._place = place
        self._is_out_of_time = is_out_of_time
        cursor = self.cursor
        if cursor is None or not self.is_open:
            self.cursor = None
        elif continues_epoch:
            cursor.begin_round(place)
        else:  # the site has missed the epoch's other rounds
            cursor.pause_at = None
            cursor.taken = cursor.used = 0
            cursor.jump_to_last_step()

    def end_round(self) -> None:
        self.is_returning = False
        self._place = _WHOLE_EPOCH
        self._is_out_of_time: Callable[[], bool] = lambda: False
        self._stored_position: int | None = None

    def end_epoch(self) -> None:
        if self.cursor is not None and self.is_open:  # a trainer doesn't ask for another batch
            self._count_use(self.cursor)
        self.is_open = False

    def stop(self) -> None:
        """Let the open epoch end before its next batch."""
        if self.cursor is not None:
            self.cursor.jump_to(self.cursor.plan.length)

    def state_dict(self) -> dict[str, Any]:
        """Return the entries of the script's state that let a new start continue within the epoch."""
        return {
            "passes": {"position": self.cursor.position} if self.cursor and self.is_open else None,
            "numbers_in_epoch": [variables.state_dict()["numbers"] for variables in self._variables],
        }

    def return_to(self, state: Mapping[str, Any], *, is_trainer: bool) -> None:
        """Prepare an epoch that leads a new start to where another has paused."""
        self.is_returning = True
        passes = state.get("passes")
        self._stored_position = passes and passes.get("position", passes.get("done"))  # "done" is from release 0.7.0
        self._has_own_index = not is_trainer

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self.cursor is not None:
            self.cursor.skipped = 0
            self.cursor.position = self._stored_position or self.cursor.position
        for variables, numbers in zip(self._variables, state.get("numbers_in_epoch", ()), strict=False):
            variables.assign(numbers)

    def _open(self, cursor: Cursor) -> None:
        is_further_loop = self.cursor is not None and self.cursor.used > 0 and self.cursor.is_at_end
        self.cursor = cursor
        self.is_open = True
        self._training_before = self._progress.training
        self._variables = [Variables(frame) for frame in script_frames()]
        if not self.is_returning:
            cursor.begin_round(_WHOLE_EPOCH if is_further_loop and self._place.ends_epoch else self._place)
            return

        cursor.pause_at = self._stored_position
        if not cursor.pause_at or not self._has_own_index:  # only its batches restore the `i` of a loop's `enumerate`
            cursor.jump_to_last_step()

    def _count_use(self, cursor: Cursor) -> None:
        if self._progress.training > self._training_before_batch:
            cursor.used = cursor.taken

    def _read(self, cursor: Cursor, read_pass: ReadPass) -> Iterator[tuple[object, bool]]:
        while not cursor.is_at_end:
            number, first, last = cursor.plan.pass_at(cursor.position, self._course.place)
            position_before = cursor.position
            for count, batch in enumerate(islice(_without_end(read_pass, number), first, last), 1):
                cursor.position += 1
                cursor.taken += 1
                self._training_before_batch = self._progress.training
                yield batch, cursor.is_at_end

                self._count_use(cursor)
                if cursor.taken >= cursor.plan.loader.batches and not self.has_trained_in_loop:
                    return
                if first + count == last and min(count, cursor.taken) >= cursor.plan.loader.least_batches:
                    cursor.may_end_round = True
                if cursor is self.cursor and self._must_hurry(cursor):
                    cursor.jump_to_last_step()
                if cursor.position != position_before + count:
                    break
            if cursor.position == position_before:  # the data can only be read once
                return

    def _must_hurry(self, cursor: Cursor) -> bool:
        """Ask once after each pass, at the end of a step. With DDP, all processes ask together."""
        if not cursor.may_end_round or cursor.position % cursor.accumulated:
            return False
        cursor.may_end_round = False
        return self.is_open and self._is_out_of_time()


def _without_end(read_pass: ReadPass, number: int) -> Iterator[object]:
    """Yield a pass, and then the same again, because a loader may have fewer batches than it says."""
    has_batches = True
    while has_batches:
        has_batches = False
        for batch in read_pass(number):
            has_batches = True
            yield batch
