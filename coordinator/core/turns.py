"""Lets the runs of scripts that share a site train one after the other.

A script waits in memory between its rounds, and a restart can change its model. Two may not fit into a site's memory.
So a run has its *turn* at all its sites from its preparation to its end. Only the coordinator gives turns, so two runs
can't each hold a site that the other needs.

A run that is paused or has stalled loses its turn to the next one, and then waits like any other. Tasks and evaluations
need no turn: a site runs their jobs between the script's rounds (`clients/agent/trainers.py`).
"""

from collections.abc import Iterator
from functools import cached_property

from murmur.protocol.reasons import Reason, Why
from murmur.protocol.run_kinds import RunKind

from ..store import Store
from ..store.sites import Site
from ..store.turns import OpenRun
from .rounds import State
from .waits import BUSY, during_round

STALLED_S = 600.0  # without any site's progress; the restart of a site's machine takes less


class Turn:
    """One run's place among the open runs, at one moment."""

    def __init__(self, store: Store, run_id: str) -> None:
        self._store = store
        self._run_id = run_id
        self._open_runs = store.turns.open_runs()

    def is_in_use(self) -> bool:
        """Return whether the run has its turn and advances, so that no site may end its script for another run."""
        run = self._open_runs.get(self._run_id)
        return run is not None and run.turn_at is not None and self._advances(run)

    def why_wait(self, *, can_start_now: bool) -> Reason | None:
        """Return which run this one must wait for; None if there is none.

        Args:
            can_start_now: Whether all sites of its round are ready. If not, it would stall like the run before it.
        """
        if not self._needs_turn:
            return None
        for holder in self._holders:
            may_pass = holder.is_paused or (can_start_now and not self._advances(holder))
            if not may_pass:
                return Why.RUN_AHEAD(run=holder.key.run)
        if self._has_turn:
            return None
        first = next(self._runs_that_go_first(), None)
        return Why.RUN_AHEAD(run=first.key.run) if first else None

    def take(self, *, can_start_now: bool) -> Reason | None:
        """Give the run its turn if it needs one, or else return `why_wait`."""
        why = self.why_wait(can_start_now=can_start_now)
        if why and self._has_turn:  # a site has got the tasks of two runs that had none in common
            self._store.turns.revoke(self._run_id)
        elif not why and self._needs_turn and not self._has_turn:
            self._store.turns.give(self._run_id, instead_of=[holder.key.run for holder in self._holders])
        return why

    @property
    def _needs_turn(self) -> bool:
        run = self._open_runs.get(self._run_id)
        return run is not None and run.is_script and self._kind_of(run) is RunKind.TRAINING

    @property
    def _has_turn(self) -> bool:
        return self._open_runs[self._run_id].turn_at is not None

    @cached_property
    def _holders(self) -> list[OpenRun]:
        """The other runs that have their turn at one of this run's sites."""
        others = (run for run in self._open_runs.values() if run.key.run != self._run_id)
        return [run for run in others if run.turn_at is not None and self._shares_site(run)]

    def _runs_that_go_first(self) -> Iterator[OpenRun]:
        """Yield the runs that have waited longer for a free turn, and the evaluations, which may have lacked memory."""
        is_earlier = True
        for run in self._open_runs.values():
            is_earlier &= run.key.run != self._run_id
            has_waited_longer = is_earlier and run.why.code is Why.RUN_AHEAD and not run.is_paused and not self._holders
            is_evaluating = run.state != State.SELECTING or not run.why
            is_evaluating &= self._kind_of(run) is RunKind.EVALUATION and self._advances(run)
            if (has_waited_longer or is_evaluating) and self._shares_site(run):
                yield run

    def _advances(self, run: OpenRun) -> bool:
        """Return whether a run is neither paused nor stalled. A site that is busy or in its cluster's queue works."""
        if run.is_paused:
            return False
        if run.why.code is Why.VALUES_AWAITED:
            values_run = self._open_runs.get(str(run.why.values["run"]))
            return values_run is None or self._advances(values_run)

        active_at = max(run.turn_at or 0.0, run.state_at, self._store.turns.last_progress_at(run.key))
        if run.state == State.AGGREGATING or self._store.db.clock() - active_at < STALLED_S:
            return True
        waits = during_round(self._store.rounds.load(run.key), self._store.sites.all(reporting=True))
        return any(why.code in BUSY for why in waits.values())

    def _kind_of(self, run: OpenRun) -> RunKind:
        return self._store.runs.recipe(run.key.run).run_kind

    def _shares_site(self, other: OpenRun) -> bool:
        return not self._sites_of(self._run_id).isdisjoint(self._sites_of(other.key.run))

    def _sites_of(self, run_id: str) -> set[str]:
        """Return the sites that any round of a run may ask."""
        recipe = self._store.runs.recipe(run_id)
        return {*recipe.cohort.among([site.name for site in self._sites if recipe.task in site.tasks])}

    @cached_property
    def _sites(self) -> list[Site]:
        return self._store.sites.all()
