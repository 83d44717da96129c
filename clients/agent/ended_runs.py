"""Frees a site's disk of what its runs no longer need.

    an ended run    keeps no model, and its local states only from the last round that has counted
    a deleted run   keeps no state either, and neither the output nor the files of its script

The site's record, journal and privacy ledger stay. A run that the coordinator doesn't know is not a deleted one: the
coordinator may have started with an older database by mistake.
"""

import logging
import time
from collections.abc import Collection
from dataclasses import dataclass

from murmur.protocol.errors import MurmurError, NotFound

from ..offers.run_folders import delete_run_folder, runs_with_folders
from .agent_state import AgentState
from .coordinator_api import Link

log = logging.getLogger(__name__)

FIRST_ASK_S = 2.0  # after a run's last round at this site; most runs have the next one by then
ASK_S = 600.0  # between two questions about a run, at most


@dataclass(slots=True)
class _Watch:
    """When a run last had work here, and when to ask about it next, in monotonic time."""

    used_at: float
    ask_at: float


class EndedRuns:
    """Asks the coordinator about the runs that have files here: less often the longer one has had no round."""

    def __init__(self, site: AgentState) -> None:
        self._site = site
        self._watches: dict[str, _Watch] = {}
        for run in self._runs_with_files():
            self.note_work(run)

    def note_work(self, run: str) -> None:
        now = time.monotonic()
        self._watches[run] = _Watch(used_at=now, ask_at=now + FIRST_ASK_S)

    def free_disk(self, link: Link, busy_runs: Collection[str]) -> None:
        """Ask about the runs that are due, and delete the files that they no longer need."""
        for run in busy_runs:
            self.note_work(run)

        now = time.monotonic()
        due = {run: watch for run, watch in [*self._watches.items()] if now >= watch.ask_at}
        runs_with_files = self._runs_with_files() if due else set[str]()
        for run, watch in due.items():
            watch.ask_at = now + min((now - watch.used_at) / 4, ASK_S)
            if run in runs_with_files:
                self._free(run, link)
            elif self._watches[run] is watch:
                del self._watches[run]

    def _free(self, run: str, link: Link) -> None:
        try:
            answer = link.open_round(run)
        except MurmurError as error:
            if isinstance(error, NotFound) and error.facts.get("deleted"):
                self._delete(run)
            return
        self._site.local_state.note_counted(run, answer.state_round)
        if not answer.round:
            self._site.local_state.sync(run)
            self._site.local_state.free(run, counted=answer.state_round)
            self._delete_models(run)

    def _delete(self, run: str) -> None:
        site = self._site
        site.local_state.delete(run)
        site.outputs.delete(run)
        delete_run_folder(site.settings, run)
        self._delete_models(run)
        log.info("files of a deleted run removed", extra={"run": run})

    def _delete_models(self, run: str) -> None:
        site = self._site
        site.disk.forget(run)
        site.models.forget(run, site.memory.models_by_run(site.models.hashes()).get(run, ()))

    def _runs_with_files(self) -> set[str]:
        site = self._site
        with_script_files = site.outputs.runs() | runs_with_folders(site.settings)
        with_models = site.memory.models_by_run(site.models.hashes()).keys()
        return site.local_state.runs() | with_script_files | with_models | {*site.disk.waiting_runs()}
