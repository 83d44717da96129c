"""The agent's side of comparing memories with its coordinator: see `protocol.catch_up`.

A site that is behind takes over its spent privacy, its masked sums and its denials. It can't recover changes of its
policy, so it then stops until its staff resume it. If the coordinator is behind, the site tells it what it has lost,
and returns to the local state from before those rounds.
"""

import logging
from itertools import count

from murmur.protocol.catch_up import (
    PAGE_ENTRIES,
    CoordinatorMemory,
    Entry,
    PastAssignment,
    SiteMemory,
    Stage,
    has_next_page,
)
from murmur.protocol.errors import PeerError
from murmur.protocol.messages import Assignment, Kind
from murmur.protocol.system.commands import command_line

from ..site.script_noise import may_add_noise
from ..site.stop_switch import OUT_OF_DATE
from .agent_state import AgentState
from .coordinator_api import Link

log = logging.getLogger(__name__)


class CatchingUp:
    """The comparisons of one agent. Only the thread that polls may start one."""

    def __init__(self, site: AgentState, link: Link) -> None:
        self._site = site
        self._link = link
        # The link's `interruptions` when each direction last began and then succeeded.
        self._learned_at = -1
        self._told_at = -1

    @property
    def is_up_to_date(self) -> bool:
        """Whether the site has compared memories since it started, and does not wait for a review after a restore."""
        stop = self._site.switch.stopped()
        return self._learned_at >= 0 and not (stop and stop.is_after_restore)

    def compare_if_due(self) -> set[str]:
        """Compare memories, unless that was done since the connection was last interrupted.

        A stopped site only learns what the coordinator knows, and tells its own part once it is resumed.

        Returns:
            The ids of the assignments that this comparison found lost at the coordinator.
        """
        interruptions = self._link.interruptions
        if self._learned_at != interruptions:
            self._learn()
            self._learned_at = interruptions
            self._site.reporter.start_again()
        if self._told_at != interruptions and not self._site.switch.stopped():
            lost_ids = self._tell()
            self._told_at = interruptions
            return lost_ids
        return set()

    def _learn(self) -> None:
        """Take over what the coordinator knows and this site lacks. The stop comes first, in case of a kill."""
        memory = self._site.memory
        pages: list[CoordinatorMemory] = []
        lacking: dict[str, Entry] = {}  # newest first
        for skip in count(step=PAGE_ENTRIES):
            pages.append(self._link.coordinator_memory(skip))
            lacking |= {entry.id: entry for entry in memory.lacking(pages[-1].entries)}
            if not has_next_page(pages[-1].entries, set(lacking)):
                break

        # Only an update proves that the site had an assignment: the response that handed it out may have been lost.
        delivered = {entry.id for entry in lacking.values() if entry.stage >= Stage.DELIVERED}
        inherited = {assignment_id for page in pages for assignment_id in page.inherited}
        is_new_folder = memory.report_number == 0  # otherwise it is an old one, even if it has a new key
        forgotten = delivered - inherited if is_new_folder else delivered
        if forgotten:
            self._stop()
        self._learn_refusals(pages[0])

        if delivered:
            log.warning("catching up with the coordinator's records", extra={"assignments": len(lacking)})
            for entry in reversed(lacking.values()):
                self._recover(entry)

    def _learn_refusals(self, remembered: CoordinatorMemory) -> None:
        """Take over the stop and the denials of a report that is newer than this folder."""
        memory = self._site.memory
        if remembered.report <= memory.report_number:
            return

        if self._site.settings.policy.ask:
            approved = {consent.run for consent in self._site.record.consents() if consent.state == "approved"}
            if remembered.stopped or approved.intersection(remembered.denied):
                self._stop()
            memory.deny(remembered.denied)
        elif remembered.stopped or remembered.denied:  # the folder is from before the staff decided about runs
            self._stop()
            memory.deny_unasked(remembered.denied)
        memory.report_number = remembered.report

    def _stop(self) -> None:
        self._site.switch.stop(OUT_OF_DATE)
        resume_command = command_line("murmur", "client", "resume", dir=self._site.settings.directory)
        log.warning("this folder is out of date: check its policy, then resume", extra={"command": resume_command})

    def _recover(self, entry: Entry) -> None:
        """Add a forgotten assignment to the ledger, the journal and the local state, and last to the record."""
        site = self._site
        past = self._link.past_assignment(entry.id)
        assignment = past.assignment
        if assignment.id != entry.id:
            raise PeerError(f"the coordinator answered with {assignment.id} instead of {entry.id}")

        task = site.settings.tasks.get(assignment.task)
        is_private_script = (
            task and assignment.trains_model and may_add_noise(task, site.offers, assignment.task_sha256)
        )
        if _spends_privacy(assignment) or is_private_script:
            site.ledger.add_missed(assignment, task.dataset if task else "all")
        if past.members:
            site.journal.recover_sum(assignment, past.members)
        if assignment.kind is Kind.TRAIN and entry.stage >= Stage.DELIVERED:
            # A state after this round is from another attempt, which a restored coordinator has lost.
            site.local_state.forget(assignment.run, [assignment.round])
            site.local_state.expect(assignment.run, assignment.round)
        site.memory.recover(assignment, entry.stage, past.members)

    def _tell(self) -> set[str]:
        """Tell the coordinator what this site has worked on, and return the ids of what it has lost."""
        memory = self._site.memory
        was_refused = memory.refused_key == self._site.identity.fingerprint
        known_as_lost = memory.known_as_lost()
        reported: dict[str, Entry] = {}
        lost_ids: set[str] = set()
        for skip in count(step=PAGE_ENTRIES):
            entries = memory.page(skip)
            forgotten = self._link.tell_memory(SiteMemory(entries=entries, was_refused=was_refused))
            reported |= {entry.id: entry for entry in entries}
            lost_ids |= reported.keys() & forgotten.ids
            if not has_next_page(entries, lost_ids | known_as_lost):
                break
        memory.refused_key = ""

        lost = [reported[assignment_id] for assignment_id in sorted(lost_ids)]
        self._return_private_trainings(lost)
        if newly_lost := [entry for entry in lost if entry.id not in known_as_lost]:
            log.warning("the coordinator has lost rounds, as after a restore", extra={"assignments": len(newly_lost)})
            self._roll_back_local_state(newly_lost)
            memory.mark_lost(newly_lost)

        found_ids = (known_as_lost & reported.keys()) - lost_ids
        if found_ids:
            self._note_found([reported[assignment_id] for assignment_id in found_ids])
        return lost_ids

    def _note_found(self, found: list[Entry]) -> None:
        """Note lost assignments that a newer backup has brought back. Their local states count again."""
        memory = self._site.memory
        for entry in found:
            self._site.local_state.bring_back(entry.run, entry.round, entry.attempt)
            if entry.stage >= Stage.DELIVERED and memory.assignment(entry.id).kind is Kind.TRAIN:
                self._site.local_state.expect(entry.run, entry.round)
        memory.mark_found(found)

    def _return_private_trainings(self, lost: list[Entry]) -> None:
        """Give the coordinator its lost assignments that spent this site's privacy, in case the site loses them too."""
        for entry in lost:
            assignment = self._site.memory.assignment(entry.id)
            if entry.stage >= Stage.SENT and _spends_privacy(assignment):
                self._link.return_assignment(PastAssignment(assignment=assignment, members=entry.members))

    def _roll_back_local_state(self, lost: list[Entry]) -> None:
        """Set aside the local states that lost rounds have made, and note if the one before them is gone."""
        site = self._site
        lost_ids = {entry.id for entry in lost}
        for run in {entry.run for entry in lost}:
            valid_rounds = site.memory.trained_rounds(run, without=lost_ids)
            lost_rounds = {entry.round for entry in lost if entry.run == run} - valid_rounds
            has_state = site.local_state.before(run, max(lost_rounds, default=0) + 1) is not None
            if has_state and valid_rounds:
                site.local_state.expect(run, max(valid_rounds))

            for round_n in lost_rounds:
                last_attempt = max(entry.attempt for entry in lost if (entry.run, entry.round) == (run, round_n))
                site.local_state.set_aside(run, round_n, last_attempt)


def _spends_privacy(assignment: Assignment) -> bool:
    return assignment.kind is Kind.TRAIN and assignment.dp.mode == "local"
