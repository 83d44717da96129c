"""Periodic maintenance: retention rules, sums over ended runs, unreferenced files, full disks, killed simulations."""

import logging
import shutil
import time
from pathlib import Path

from murmur.protocol.errors import StorageDenied, StorageFull, Unavailable
from murmur.protocol.reasons import Why

from ..blobs import Blobs
from ..blobs.access import check_access
from ..store import Store
from .garbage import Garbage
from .round_space import pause_for_storage, require_round_space
from .rounds import State
from .simulation_locks import folders_without_process

log = logging.getLogger(__name__)

SWEEP_S = 3600.0  # between two garbage collections
MAX_SWEEP_DELAY_S = 600.0  # while a sum is computed, because its files have no record yet
FIRST_SWEEP_S = 60.0  # after the start, to serve waiting agents first
TALLY_S = 0.2  # time for adding ended runs to the totals, per check: after an upgrade, all earlier runs are waiting
STATE_S = 300.0  # how long a replaced server state stays: a backup that has begun still needs it
EXPIRE_S = 20.0  # between two checks for such states
SPACE_CHECK_S = 2.0  # between two checks for free space
MAX_ACCESS_GAP_S = 600.0  # between two resumptions of a run whose storage keeps denying access


class Janitor:
    """The maintenance that the leader does in its ticks. `simulations` is the folder of this machine's simulations."""

    def __init__(self, store: Store, blobs: Blobs, simulations: Path | None) -> None:
        self._store = store
        self._blobs = blobs
        self.garbage = Garbage(store, blobs)
        self._simulations = simulations
        self._open_runs = set[str]()
        self._expired_states = set[str]()  # no row names them any more, so a failed deletion is repeated from here
        # For each run that was resumed after a denial: when, and how long the next resumption must wait.
        self._resumed_after_denial: dict[str, tuple[float, float]] = {}

        # When each kind of maintenance last ran.
        now = time.monotonic()
        self._space_checked_at = now
        self._expired_at = now
        self._swept_at = now - SWEEP_S + FIRST_SWEEP_S

    def tend(self, *, is_summing: bool) -> None:
        """Run all maintenance that is due.

        Every few seconds, this frees deleted versions, checks free space and simulations, and adds ended runs to the
        totals. Less often, it deletes replaced states of the server optimizer, and collects garbage.
        """
        now = time.monotonic()
        if now - self._space_checked_at >= SPACE_CHECK_S:
            self._space_checked_at = now
            self._resume_runs_with_space()
            self._pause_runs_without_space()
            self._clean_up_simulations()
            # The totals are stored sums over ended runs, such as the done and lost assignments of each client.
            while self._store.tallies.add_ended() and time.monotonic() - now < TALLY_S:
                pass  # each call adds one batch of runs
            self.garbage.free_deleted_versions()

        if now - self._expired_at >= EXPIRE_S:
            self._expired_at = now
            self._expired_states.update(self._store.deletion.expire_states(STATE_S))
            self.garbage.delete(self._expired_states)
            self._expired_states.clear()

        if now - self._swept_at >= SWEEP_S + (MAX_SWEEP_DELAY_S if is_summing else 0):
            self._swept_at = now
            self.garbage.collect()

    def clean_up_ended_runs(self, open_runs: set[str]) -> None:
        """Delete the updates of runs that ended since the last call, and the intermediate versions of such analyses.

        A garbage collection finds any others.
        """
        ended_runs = self._open_runs - open_runs
        self._open_runs = open_runs  # first, so that a failed deletion does not stall every tick
        for run in ended_runs:
            if steps := self._store.deletion.deleted_intermediate_blobs(run):
                self.garbage.delete(steps - self._store.rounds.referenced_blobs())
        if ended_runs:
            self.garbage.delete_leftover_updates()

    def require_access(self) -> None:
        """Raise StorageDenied if the storage denies access. Its other errors are left to those who need it."""
        try:
            check_access(self._blobs)
        except (Unavailable, OSError) as error:
            log.warning("storage could not be tested", extra={"why": str(error)})

    def _resume_runs_with_space(self) -> None:
        """Resume the runs that were paused for their storage, if it has enough space and grants access again."""
        for run, why in self._store.runs.paused_by_coordinator().items():
            try:
                if attempt := self._store.rounds.open_attempt_of(run):
                    require_round_space(self._store, self._blobs, attempt)
                is_denial = any(cause.code in (Why.STORAGE_DENIED, Why.QUOTA_USED) for cause in why.with_nested())
                if is_denial and not self._may_resume_after_denial(run):
                    continue
            except Unavailable, StorageDenied:
                continue
            if self._store.runs.resume(run):
                log.info("run resumed: its storage works again", extra={"run": run})

    def _may_resume_after_denial(self, run: str) -> bool:
        """Return whether a run may try its storage again; raise StorageDenied if that still denies access.

        The test can pass although one file is denied or exceeds a quota, so the time between resumptions doubles.
        """
        now = time.monotonic()
        resumed_at, gap_s = self._resumed_after_denial.get(run, (now, 0.0))
        if now - resumed_at < gap_s:
            return False
        check_access(self._blobs)
        self._resumed_after_denial[run] = now, min(2 * gap_s + SPACE_CHECK_S, MAX_ACCESS_GAP_S)
        return True

    def _pause_runs_without_space(self) -> None:
        """Pause runs without space for their round; otherwise uploads would fail and clients time out."""
        for key in self._store.rounds.open():
            attempt = self._store.rounds.head_of(key)
            if attempt.state == State.AGGREGATING:  # it is filling its space, and reports a lack itself
                continue
            try:
                require_round_space(self._store, self._blobs, attempt)
            except StorageFull as error:
                pause_for_storage(self._store, key.run, error)

    def _clean_up_simulations(self) -> None:
        """Mark simulations whose process was killed as interrupted, and delete files of ended ones."""
        if not self._simulations:
            return

        for folder in folders_without_process(self._simulations):
            has_ended = self._store.simulations.mark_abandoned(folder.name)  # also marks a running one as interrupted
            if has_ended:
                shutil.rmtree(folder, ignore_errors=True)
