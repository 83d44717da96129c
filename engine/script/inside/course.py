"""Where a script is in its loop, and whether it must pause there.

    for epoch in murmur.epochs(...):    # BETWEEN_EPOCHS
        for batch in loader:            # TRAINING
            ...
        validate()                      # AFTER_TRAINING: the update has left, and the shared model has arrived
    save(model)                         # AFTER_LOOP

**A round ends when the script's loop over its training loader ends**, in the round's last epoch. A script that calls
`murmur.synchronize` names that place itself, and so does a library's trainer. Without any, a round ends with the epoch.
If `auto` gives an epoch several rounds, the earlier ones end between two steps of that loop (`long_epochs.py`).
"""

from collections import deque
from collections.abc import Callable, Iterable
from enum import StrEnum, auto
from typing import Any


class Position(StrEnum):
    BETWEEN_EPOCHS = auto()
    TRAINING = auto()
    AFTER_TRAINING = auto()
    AFTER_LOOP = auto()


class Event(StrEnum):
    EPOCH_BEGINS = auto()
    TRAINING_ENDS = auto()
    EPOCH_ENDS = auto()
    LOOP_ENDS = auto()


# Any other event leaves the position as it is, such as a second end of the training in one epoch.
NEXT = {
    (Position.BETWEEN_EPOCHS, Event.EPOCH_BEGINS): Position.TRAINING,
    (Position.BETWEEN_EPOCHS, Event.LOOP_ENDS): Position.AFTER_LOOP,
    (Position.TRAINING, Event.TRAINING_ENDS): Position.AFTER_TRAINING,
    (Position.TRAINING, Event.EPOCH_ENDS): Position.BETWEEN_EPOCHS,
    (Position.TRAINING, Event.LOOP_ENDS): Position.AFTER_LOOP,
    (Position.AFTER_TRAINING, Event.EPOCH_ENDS): Position.BETWEEN_EPOCHS,
    (Position.AFTER_TRAINING, Event.LOOP_ENDS): Position.AFTER_LOOP,
}


class Course:
    """A script's position, and the epochs that it runs before its next pause.

    Attributes:
        place: That of the last epoch that it has begun, among all of the run.
        trains_after_end: Whether an epoch has trained on after its loader or `murmur.synchronize`. Then only the
            end of an epoch ends a round.
    """

    def __init__(self) -> None:
        self.position = Position.BETWEEN_EPOCHS
        self.place = 0
        self.trains_after_end = False
        self.begin_round(())

    def begin_round(
        self, numbers: Iterable[Any], *, first_place: int = 0, is_out_of_time: Callable[[], bool] = lambda: False
    ) -> None:
        """Let the script run these epochs, or fewer if it is out of time. With DDP, all processes ask that together."""
        self._due = deque(enumerate(numbers, first_place))
        self._is_out_of_time = is_out_of_time

    @property
    def epochs_left(self) -> int:
        return len(self._due)

    def begin_epoch(self) -> Any:
        """Return the number of the next epoch."""
        self.advance(Event.EPOCH_BEGINS)
        self.place, number = self._due.popleft()
        return number

    def advance(self, event: Event) -> bool:
        """Follow an event, and return whether it has changed the position."""
        before = self.position
        self.position = NEXT.get((before, event), before)
        return self.position is not before

    def is_round_over(self) -> bool:
        """Return whether the script pauses at its position, which it has just reached."""
        return not self._due or self._is_out_of_time()
