"""Counts the hidden passes of an epoch, and the batches of its rounds.

A round ends with the first step after its planned batches. The script doesn't know the epoch's length, so that grows.
"""

from collections.abc import Callable, Generator, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

from murmur.protocol.recipes.pace import EpochPlan, Loader


@dataclass(kw_only=True, slots=True)
class Pass:
    """One pass over a loader, counted from 0.

    Attributes:
        done: Its batches so far, with the one that the script has. After a restart, it begins with some.
        length: It ends after so many, unless it `runs_to_end`, in which case only its loader knows for sure.
    """

    number: int
    length: int
    runs_to_end: bool
    done: int = 0

    @property
    def left(self) -> int:
        return max(0, self.length - self.done)

    def cut(self) -> None:
        self.length = self.done
        self.runs_to_end = False


class Passes:
    """The passes of the current epoch.

    Attributes:
        plan_epoch: Returns what the round asks of an epoch with this loader.
        is_discarded: Whether the batches only lead a restarted script to its place, so that no pass need be whole.
        begun: How many it has begun. 0 means that its loop is of a kind that can't be repeated.
        done: Its batches so far.
        is_open: Whether the script is within them.
    """

    current: Pass
    _epoch: EpochPlan

    def __init__(self) -> None:
        self.begun = 0
        self.done = 0
        self.is_open = False
        self._done_in_round = 0
        self._due = 0  # the batches that the round still needs
        self._interrupted: Pass | None = None
        self.forget_plan()

    def forget_plan(self) -> None:
        self.plan_epoch: Callable[[Loader], EpochPlan] = lambda loader: EpochPlan(loader, (loader.batches,))
        self.is_out_of_time: Callable[[], bool] = lambda: False
        self.is_discarded = False

    def each(self, loader: Loader) -> Generator[Pass]:
        """Yield the passes. The caller calls `advance` before it hands out each batch."""
        self.begun = 0
        self.done = 0
        self._begin_round(loader)
        self.is_open = True
        try:
            while not self.begun or self.left:
                self.current = self._next_pass()
                yield self.current
                self.current.cut()  # its loader may have had fewer batches than it said
        finally:
            self.is_open = False

    def advance(self) -> None:
        self.done += 1
        self._done_in_round += 1
        self._due = max(0, self._due - 1)
        self.current.done += 1

    def end_if_out_of_time(self) -> None:
        """Let the round end with a pass, if it has enough rows. With DDP, all processes call it after each batch."""
        may_end = self.current.done == self.current.length and self._done_in_round >= self._epoch.loader.least_batches
        if may_end and self._due and self.is_out_of_time():
            self._due = 0

    @property
    def left(self) -> bool:
        """Whether another pass is planned after the current one."""
        return self.is_open and self._due + sum(self._epoch.later_sizes) > self.current.left

    @property
    def repeats(self) -> bool:
        """Whether the epoch has more than one pass."""
        return self._epoch.length > self._epoch.loader.batches

    @property
    def own_batch(self) -> int:
        """The batch of a single pass that is as far in its epoch as the current one."""
        return self._epoch.own_batch(self._done_in_round - 1)

    @property
    def ends_round(self) -> bool:
        return self.is_open and not self._due and bool(self._epoch.later_sizes)

    @property
    def of_epoch(self) -> float:
        """The passes that the last epoch has had in all its rounds."""
        return self.done / self._epoch.loader.batches

    @property
    def of_round(self) -> float:
        return self._done_in_round / self._epoch.loader.batches if self.begun and self._done_in_round else 1

    @property
    def was_cut_short(self) -> bool:
        """Whether the script has left its first pass, although the round had further ones."""
        return self.begun == 1 and self._due > self.current.left

    def continue_epoch(self) -> None:
        """Give the open epoch the batches of the next round."""
        self._begin_round(self._epoch.loader)

    def give_up_epoch(self) -> None:
        """Let the open epoch end with its current pass, because the run has left it."""
        self._due = self._interrupted.left if self._interrupted else 0
        self._epoch = replace(self._epoch, part=len(self._epoch.sizes) - 1)

    def stop(self) -> None:
        self._interrupted = None
        self.give_up_epoch()
        self.current.cut()

    def state_dict(self) -> dict[str, Any]:
        return {"done": self.done, "pass": asdict(self._interrupted or self.current)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """End the current pass, and let the next one continue where another start of the script has paused."""
        self.current.cut()
        stored = Pass(**state["pass"])
        self._interrupted = stored if stored.left else None
        self.begun = stored.number + 1
        self.done = state["done"]

    def _begin_round(self, loader: Loader) -> None:
        self._epoch = self.plan_epoch(loader)
        self._due = self._epoch.size
        self._done_in_round = 0

    def _next_pass(self) -> Pass:
        if interrupted := self._interrupted:
            self._interrupted = None
            return interrupted

        whole = self._epoch.loader.batches
        if self.is_discarded:
            length = min(max(1, self._due), whole)
        else:
            length = self._epoch.pass_length(self._due) if self.begun else whole
        self.begun += 1
        return Pass(number=self.begun - 1, length=length, runs_to_end=length == whole)
