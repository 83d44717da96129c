"""Repeats the loader of a plain loop that has planned its epoch for one pass.

The rates of that pass are stretched over all (`own_rates.py`), and the counters by which the script trains start each
pass at the same value (`counters.py`). If its schedule moves on nevertheless, the run stops (`schedule_check.py`).
"""

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence, Sized
from contextlib import ExitStack, closing
from functools import partial
from itertools import islice
from typing import Any

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from murmur.protocol.recipes.pace import EpochPlan, Loader, Pace

from ...task.check_result import Report
from .counters import Counters
from .frames import script_frames
from .own_rates import OwnRates
from .pass_orders import PassOrders
from .passes import Pass, Passes
from .progress import Progress
from .schedule_check import ScheduleCheck

MOST_ACCUMULATED = 4096  # batches for which a round waits for the next step
_END = object()


class HiddenPasses:
    """The `Repeats` of a script with two lines.

    Attributes:
        pace: None while the script runs as it is written.
        last_passes: Those of the last loop, once that has ended. Its loader's length follows them, so that
            `total / len(loader)` stays a mean. Until then, a schedule may read the length of one pass.
    """

    def __init__(self, progress: Progress, findings: Report, check: ScheduleCheck) -> None:
        self.pace: Pace | None = None
        self.last_passes: float = 1
        self._progress = progress
        self._findings = findings
        self._check = check
        self._passes = Passes()
        self._rates = OwnRates()
        self._counters: Counters | None = None
        self._schedulers: Callable[[], Sequence[Any]] = tuple
        self._held_schedulers = ExitStack()
        self._hooks = ExitStack()

    def allow(self, pace: Pace, schedulers: Callable[[], Sequence[Any]]) -> None:
        """Begin to repeat. This must precede a method's hooks, which read the rates."""
        if self.pace is None:
            self._hooks.enter_context(register_optimizer_step_pre_hook(self._before_step))
            self._hooks.enter_context(register_optimizer_step_post_hook(self._after_step))
        self.pace = pace
        self._schedulers = schedulers

    def batches(
        self, loader: Sized, facts: Loader, read_pass: Callable[[], Iterator[object]], has_trained: Callable[[], bool]
    ) -> Generator[object]:
        """Yield those of one loop. If the script doesn't train in its first pass, there is no other."""
        passes = self._passes
        passes_before = passes.begun
        counters = self._counters = Counters([*script_frames()], self._progress, self._findings)
        self._rates = OwnRates()
        with closing(passes.each(facts)) as each_pass, closing(PassOrders(loader)) as orders, self._held_schedulers:
            for current in each_pass:
                if current.number and not passes.is_discarded:
                    self._rates.hold_schedulers(self._schedulers(), self._held_schedulers)
                if current.number and not current.done:
                    counters.rewind(in_first_pass=current.number == 1)
                orders.begin_pass(current.number)

                yield from self._one_pass(current, islice(read_pass(), current.done, None), counters)
                if not has_trained():
                    passes.begun = passes_before
                    return
                if passes.ends_round and self._progress.unused_gradients > MOST_ACCUMULATED:
                    return  # it would never reach a place to pause
        counters.finish(in_first_pass=passes.begun == 1)

    @property
    def is_past_own_index(self) -> bool:
        """Whether the script trains by the index of its batches, and that has outgrown one pass."""
        return self.has_repeated and self._counters is not None and self._counters.trains_by_index

    def note_end_of_loop(self) -> None:
        if self.has_repeated:
            self.last_passes = self._passes.of_epoch

    def forget_loop(self) -> None:
        self.last_passes = 1
        self._counters = None  # it holds the loop's frames

    def has_not_repeated(self, planned_passes: float) -> bool:
        """Return whether the script has left its first pass early, or has a loop of a kind that can't be repeated."""
        return self._passes.was_cut_short or (not self._passes.begun and planned_passes > 1)

    # The members of `Repeats`

    @property
    def is_open(self) -> bool:
        return self._passes.is_open

    @property
    def ends_round(self) -> bool:
        return self._passes.ends_round

    @property
    def has_repeated(self) -> bool:
        return self._passes.begun > 1

    @property
    def of_round(self) -> float:
        return self._passes.of_round

    def begin_round(self, part: int, is_out_of_time: Callable[[], bool], *, continues_epoch: bool) -> None:
        passes = self._passes
        if not passes.is_open:
            passes.begun = 0
        if self.pace is None:
            return

        passes.plan_epoch = partial(self.pace.plan, part=part)
        passes.is_out_of_time = is_out_of_time
        if continues_epoch:
            passes.continue_epoch()
        elif passes.is_open:  # the site has missed the epoch's other rounds
            passes.give_up_epoch()

    def end_round(self) -> None:
        self._passes.forget_plan()

    def end_epoch(self) -> None:
        """Leave the schedule as a single pass would."""
        self._passes.is_open = False
        self._held_schedulers.close()

    def stop(self) -> None:
        self._passes.stop()

    def state_dict(self) -> dict[str, Any]:
        passes = self._passes
        counters = self._counters
        needs_all_batches = counters is not None and counters.trains_by_index and passes.begun == 1
        loop = {"counters": counters and counters.state_dict(), "discarded_batches": 1}
        if needs_all_batches:
            loop["discarded_batches"] = passes.done
        return {
            "passes": passes.state_dict() | {"rates": self._rates.state_dict()} if passes.is_open else None,
            "loop": loop,
            "loader_passes": self.last_passes,
        }

    def return_to(self, state: Mapping[str, Any], *, is_trainer: bool) -> None:
        is_within_passes = state.get("passes") and "loop" in state
        sizes = (state["loop"]["discarded_batches"], 1) if is_within_passes else (1,)
        self._passes.plan_epoch = partial(EpochPlan, sizes=sizes)
        self._passes.is_discarded = True

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.last_passes = state.get("loader_passes", 1)  # the restored sums are over these
        if self.is_open:
            self._passes.load_state_dict(state["passes"])
            self._rates.load_state_dict(state["passes"]["rates"])
        if self._counters is not None and (counters := state.get("loop", {}).get("counters")):
            self._counters.load_state_dict(counters)

    def _one_pass(self, current: Pass, batches: Iterator[object], counters: Counters) -> Iterator[object]:
        passes = self._passes
        while (current.left or current.runs_to_end) and (batch := next(batches, _END)) is not _END:
            # With the last step of a pass, a script may reach its `max_steps`.
            is_near_end = passes.left and current.left < 2 * counters.batches_per_step
            if is_near_end and counters.rewind_limits(in_first_pass=not current.number):
                self._rates.is_recording = False
            passes.advance()
            yield batch
            passes.end_if_out_of_time()

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        passes = self._passes
        if not passes.is_open:
            return
        current = passes.current
        if not passes.is_discarded and not self._rates.is_within_step:
            assert self._counters is not None, "the open loop has them"
            self._check.before_step(optimizer, self._rates, current, self._counters)
        self._rates.before_step(optimizer, passes.own_batch, recorded_as=None if current.number else current.done - 1)

    def _after_step(self, *_: object) -> None:
        has_changed_rate = self._rates.after_step()
        if has_changed_rate and self._passes.repeats:
            self._check.stop()
