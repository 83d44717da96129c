"""A script's description of its loop, and the interface of the code that runs the script."""

from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from types import FrameType
from typing import TYPE_CHECKING, Any, Protocol

from ..task.check_result import Report

if TYPE_CHECKING:  # imports torch
    from murmur.protocol.recipes.profile import OwnBest

    from .inside.long_epochs import LongEpochs
    from .inside.long_loaders import LongLoaders
    from .link import Command


@dataclass(frozen=True, kw_only=True, slots=True)
class Loop:
    """A script's training loop: the arguments of `epochs`.

    Attributes:
        frame: The function or file that has the loop; None for a trainer of Lightning or Hugging Face.
        unit: What the numbers count.
        whole_epochs: Whether no round can end within a trainer's epoch.
        synchronizes: Whether an engine says itself when an epoch has trained.
        examples_per_step: Those of a trainer that counts steps, in all its processes.
        sums_losses: As in `Progress`.
        processor: A trainer's tokenizer or image processor.
        best: How a trainer chooses its best model.
    """

    numbers: Iterable[Any]
    model: Any
    data: Any
    keep: tuple[Any, ...]
    evaluate: Callable[[], Any] | None
    test: Any = None
    frame: FrameType | None = None
    unit: str = "epoch"
    whole_epochs: bool = False
    synchronizes: bool = False
    examples_per_step: int = 0
    sums_losses: bool = False
    processor: Any = None
    best: OwnBest | None = None


class Host(Protocol):
    """What runs a script for Murmur."""

    command: Command
    findings: Report
    long_epochs: LongEpochs
    long_loaders: LongLoaders

    def lengthen(self, loader: Any, *, data: Any = None, accumulated: int = 1, most_rounds: int | None = None) -> None:
        """Give a loader the length of `auto`'s epochs. In a new run, this waits until the sites have counted.

        A trainer adds the `data` of its `Loop`, the batches of a step, and the rounds that each of its epochs wants.
        """
        ...

    def enter(self, loop: Loop) -> Iterator[Any]:
        """Yield the numbers of each round, and pause between two rounds. It ends when the run does."""
        ...

    def synchronize(self) -> None:
        """Say that an epoch has taken its last step. If that ends a round, wait for the shared model."""
        ...

    def end_step(self) -> bool:
        """Wait for the shared model if a round of `auto` ends with this step. Return whether the run has ended."""
        ...

    def needed_length(self, length: int) -> int:
        """Return a trainer's epochs or steps, or more if its run has got further rounds."""
        ...

    def require_processes(self, wanted: int) -> None: ...

    def leave(self) -> None:
        """Wait until the rest of the script may run with the shared model, because a trainer has no further epoch."""
        ...

    def report(self, metrics: dict[str, Any]) -> None: ...


host: ContextVar[Host | None] = ContextVar("host", default=None)  # set only in a script's own process
