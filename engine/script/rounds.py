"""Trains the rounds of a run with one start of a script."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

from murmur.protocol.metrics import Totals
from murmur.protocol.recipes.own_settings import require_enough_epochs

from ..compute.ranks import Ranks
from ..task.check_result import CheckResult, yellow
from ..training.custom_loop import TrainContext
from .execution import Execution
from .loop_state import LoopState
from .metrics import LOCAL_PREFIX, totals_of
from .progress import Steps
from .proximal import proximal_term
from .training_data import count_batches
from .weights import copy_from_model, copy_to_model

STOPPED_EARLY = yellow(
    "training",
    "the script has left its loop, as early stopping does. One site can't end a run, so Murmur starts the script "
    "again for the next round",
    "remove the script's early stopping, and use the recipe's [stop]",
)
UNSHARED_PARAMETERS = yellow(
    "model",
    "the script trains parameters that are not in its model, so they stay at each site",
    "give murmur.epochs a list of all modules, or name the others in `keep` if they should stay",
)


class Rounds:
    """A running script, and what it has trained so far.

    Attributes:
        has_loaded_weights: Whether the script's model no longer has its initial weights.
    """

    def __init__(self, execution: Execution) -> None:
        self.execution = execution
        self.has_loaded_weights = False
        self._state = LoopState(execution.loop, execution.numbers, execution.model)
        self._local_metrics = Totals()

    def can_train(self, context: TrainContext) -> bool:
        """Return False if the job needs a new start, because this one has ended, or has trained what doesn't count."""
        needs_initial_state = self._state.round > 0 and context.kept.round == 0
        return not self.execution.has_left_loop and not needs_initial_state

    def local_metrics(self, round: int) -> Totals:
        """Return what the script has reported while it trained this round."""
        return self._local_metrics if round == self._state.round else Totals()

    def warnings(self) -> Iterator[CheckResult]:
        if self._state.trains_other_parameters():
            yield UNSHARED_PARAMETERS
        numbers = self._state.numbers
        if isinstance(numbers, range) and numbers.start > 1 and numbers.step == 1:
            problem = f"the script's loop starts at {self.execution.loop.unit} {numbers.start}"
            yield yellow("training", problem, "if it has resumed from a checkpoint of its own, move that file away")

    def evaluate(self, context: TrainContext) -> Totals:
        """Measure the shared model with the script's own function. An idle process has no metrics."""
        execution = self.execution
        totals = Totals()
        if not execution.torchrun.is_idle:
            self.has_loaded_weights = True
            copy_to_model(context.model, execution.model)
            totals = totals_of(execution.measure(), len(context.data))
        execution.torchrun.wait_for_training()
        return totals

    def train(self, context: TrainContext, *, is_check: bool) -> None:
        execution = self.execution
        if not execution.torchrun.is_idle:
            self._train(context, is_check=is_check)
        execution.torchrun.wait_for_training()

    def _train(self, context: TrainContext, *, is_check: bool) -> None:
        execution = self.execution
        model = execution.model
        is_distributed = execution.torchrun.is_distributed
        ranks = Ranks(rank=context.rank, world=context.world if is_distributed else 1, device=context.device)

        self.has_loaded_weights = True
        copy_to_model(context.model, model)
        self._state.begin_round(context)

        epochs = len(self._state.numbers)
        per_round = context.settings.epochs
        if not is_check:
            require_enough_epochs(epochs, execution.loop.unit, max(context.rounds, context.round), per_round)
        end = context.round * per_round
        numbers = self._state.numbers[end - per_round : end]

        steps_per_number = count_batches(execution.loop.data) if execution.loop.unit == "epoch" else 1
        context.reporter.steps = len(numbers) * (steps_per_number or 1)
        steps = Steps(execution, context, execution.guard)
        fedprox = proximal_term(model, context.mu) if context.mu else nullcontext()
        with steps.following(), fedprox:
            execution.train(_until_over(numbers, context, ranks), then=partial(copy_from_model, context.model, model))
        self._state.end_round(ranks)
        if execution.has_left_loop and end < epochs:
            context.findings.add(STOPPED_EARLY)

        reported = execution.reported if execution.loop.evaluate is None else {}
        totals = totals_of(reported, len(context.data))
        self._local_metrics = {LOCAL_PREFIX + name: total for name, total in totals.items()}


def _until_over(numbers: Sequence[Any], context: TrainContext, ranks: Ranks) -> Iterator[Any]:
    """Yield a round's epochs; after the first one, only until the site's time limit."""
    for place, number in enumerate(numbers):
        if place and context.reporter.deadline is not None and ranks.sum([context.over])[0]:
            return
        yield number
