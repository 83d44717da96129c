"""Runs a simulation's rounds until it ends, and turns them into its history."""

import logging
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import OF_TRAINING
from murmur.protocol.metrics import Totals
from murmur.protocol.reasons import SCRIPT_LIMITS, Reason, as_reason
from murmur.protocol.recipe import Recipe
from murmur.protocol.run_kinds import RunKind

from .backends.batched.threads import with_all_threads
from .central_test import CentralTestRunner
from .history import History, Round
from .interruption import keep_interrupted
from .rounds import Finished, Simulation
from .worlds.runner import RunEnded

if TYPE_CHECKING:
    from .run_store import RunStore

log = logging.getLogger(__name__)

OnRound = Callable[[Round], None]


class RoundLoop:
    """The remaining rounds of a new or a resumed simulation.

    The run ends early if a metric stops improving or reaches its target, if its algorithm ends it, or if a round fails
    in a simulated world. Only the last of these is stored as a failure.
    """

    def __init__(
        self,
        simulation: Simulation,
        recipe: Recipe,
        clients: int,
        store: RunStore | None,
        tester: CentralTestRunner | None,
    ) -> None:
        self._simulation = simulation
        self._recipe = recipe
        self._clients = clients
        self._store = store
        self._tester = tester
        self._rounds = simulation.finished_rounds
        self._end_reason = ""
        self._has_failed = False
        self._means_by_client: dict[str, dict[str, float]] = {}

    def run(self, callbacks: Sequence[OnRound], *, by_client: bool) -> History:
        """Run the rounds, evaluate the final version, also `by_client`, and close the backend."""
        simulation = self._simulation
        with closing(simulation.trainer), keeping_history_on_error(lambda: self._history({}, simulation.version)):
            self._run_rounds(callbacks)
            self._warn_of_unused_stop()
            totals = simulation.evaluate(self._next_round)
            if by_client:
                self._evaluate_each_client()

        model = self._store_end(totals)
        if self._recipe.totals:
            return self._history({name: total for name, (total, count) in totals.items() if count}, model)
        return self._history(_evaluation_means(totals), model)

    @property
    def _next_round(self) -> int:
        return len(self._rounds) + 1

    def _run_rounds(self, callbacks: Sequence[OnRound]) -> None:
        try:
            while len(self._rounds) < self._recipe.total_rounds:
                self._end_reason = self._why_stop_early()
                if self._end_reason:
                    return
                self._run_round(callbacks)
        except Finished as reason:  # the algorithm has ended the run
            self._end_reason = str(reason)
        except RunEnded as ended:  # all attempts at a round have failed in the simulated world
            self._end_reason = ended.reason
            self._has_failed = True
            log.warning("the run has ended early", extra={"rounds": len(self._rounds), "why": self._end_reason})

    def _run_round(self, callbacks: Sequence[OnRound]) -> None:
        simulation = self._simulation
        rounds = self._rounds
        try:
            rounds.append(simulation.run_round(self._next_round))
        except OperatorError as error:
            why = as_reason(error.detail)
            if why.code not in SCRIPT_LIMITS:
                raise
            self._shorten_run(why)
            return

        with with_all_threads():  # the backend may have limited torch to one thread
            if self._tester and self._tester.is_due(rounds, is_last=simulation.is_over):
                rounds[-1] = replace(rounds[-1], tested=self._tester.test(simulation.version))
            if self._store:
                self._store.commit(rounds[-1], simulation.progress())
            for callback in callbacks:
                callback(rounds[-1])

    def _shorten_run(self, why: Reason) -> None:
        log.warning(why)
        self._recipe = self._simulation.shorten_run(self._next_round, why)
        if self._store:
            self._store.shorten_run(self._next_round, self._recipe, why)

    def _why_stop_early(self) -> str:
        """Return why the central test or the recipe's early stopping ends the run now, or "" if neither does."""
        if self._tester:
            tests = [(0, self._simulation.start), *((round.n, round.tested) for round in self._rounds)]
            if reason := self._tester.why_stop(tests):
                return reason
        return self._simulation.why_stop()

    def _warn_of_unused_stop(self) -> None:
        metric = self._recipe.stop_metric
        if self._recipe.stop.on and self._rounds and not any(metric in round.metrics for round in self._rounds):
            log.warning(f"[stop] had no effect, because no client has measured {metric}")

    def _evaluate_each_client(self) -> None:
        for client, totals in self._simulation.evaluate_each(self._next_round).items():
            if means := _evaluation_means(totals):  # a client without test data has none
                self._means_by_client[client] = means

    def _store_end(self, totals: Totals) -> Path:
        """Store how the run has ended, and return the file of its final version."""
        if self._store is None:
            return self._simulation.version
        if self._has_failed:
            return self._store.fail(self._end_reason)
        evaluated_by = self._simulation.evaluated_by
        return self._store.finish(self._next_round, totals, self._end_reason, evaluated_by, self._means_by_client)

    def _history(self, final_metrics: dict[str, float], model: Path) -> History:
        """Return the history of the rounds so far. Each round measured the version before it."""
        simulation = self._simulation
        return History(
            recipe=self._recipe,
            clients=self._clients,
            backend=simulation.trainer.name,
            unsuited=simulation.trainer.unsuited,
            rounds=tuple(self._rounds),
            versions=(*(round.metrics for round in self._rounds), final_metrics),
            model=model,
            ledger=tuple(simulation.ledger),
            spent={client: tuple(events) for client, events in sorted(simulation.spent.items())},
            run=self._store.id if self._store else "",
            world=simulation.world_runner.timeline if simulation.world_runner else None,
            start=simulation.start,
            ended=self._end_reason,
            failed=self._has_failed,
            tied=simulation.tied,
            by_client=self._means_by_client,
        )


@contextmanager
def keeping_history_on_error(make_history: Callable[[], History]) -> Generator[None]:
    """Keep the finished rounds for `interrupted_history` if the block is interrupted or fails."""
    try:
        yield
    except (KeyboardInterrupt, Exception) as error:
        history = make_history()
        # The rounds of an analysis are of no use without its result.
        if history.rounds and history.recipe.run_kind is not RunKind.ANALYSIS:
            keep_interrupted(replace(history, ended="interrupted"), error)
        raise


def _evaluation_means(totals: Totals) -> dict[str, float]:
    """Return the mean of each metric, except those that are measured during training."""
    return {name: total / count for name, (total, count) in totals.items() if count and name not in OF_TRAINING}
