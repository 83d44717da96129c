"""The two ways in which a script's epoch gets the batches of `auto`, and what they have in common.

long_epochs.py      The loader has its true length: that of a trainer, or from `murmur.loader`.
hidden_passes.py    A plain loop with only two lines has planned for one pass, and Murmur hides the others.
"""

from collections.abc import Callable, Mapping
from typing import Any, Protocol


class Repeats(Protocol):
    """The batches of the current epoch. `protocol/recipes/pace.py` decides how many each round has."""

    @property
    def is_open(self) -> bool:
        """Whether the script is within them."""
        ...

    @property
    def ends_round(self) -> bool:
        """Whether the round has its batches, and the epoch continues in the next."""
        ...

    @property
    def has_repeated(self) -> bool:
        """Whether the last epoch has had more than one pass."""
        ...

    @property
    def of_round(self) -> float:
        """The passes that the last epoch has had in this round."""
        ...

    def begin_round(self, part: int, is_out_of_time: Callable[[], bool], *, continues_epoch: bool) -> None:
        """Prepare the round at this place in its epoch. An open epoch that it doesn't continue ends soon."""
        ...

    def end_round(self) -> None: ...

    def end_epoch(self) -> None: ...

    def stop(self) -> None:
        """Let the open epoch end before its next batch."""
        ...

    def state_dict(self) -> dict[str, Any]:
        """Return the entries of the script's state that let a new start continue within the epoch."""
        ...

    def return_to(self, state: Mapping[str, Any], *, is_trainer: bool) -> None:
        """Prepare an epoch that leads a new start to where another has paused, with as few batches as possible."""
        ...

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from there."""
        ...
