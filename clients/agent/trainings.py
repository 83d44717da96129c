"""A site's trainings. Each belongs to a round, and only its masks belong to an attempt.

A training continues when its attempt ends, and its update stays until the round has committed or the run has ended. So
no outage, restart or failure of another site makes this site train again. The journal decides which sums may have the
update, as it would for one that was trained again.

A late update is such a training whose round has closed. One later round may take it. What that round gets stays until
the run has finished, because a restored coordinator can only repeat the round's sum with it.
"""

import logging
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from murmur.engine.task.job import Result
from murmur.engine.task.late_result import late_result
from murmur.engine.task.local_state import RETENTION_S, SPARE_BYTES
from murmur.protocol.errors import PeerError
from murmur.protocol.messages import Assignment, OpenRound
from murmur.protocol.reasons import Why

from .agent_state import AgentState, ask_open_round
from .coordinator_api import Link
from .permission import has_permission
from .training import Training
from .work_folders import WorkStore, belongs_to_round, work_digest

log = logging.getLogger(__name__)

ASK_S = 5.0  # between two questions whether a round is still open, at most
ASK_LATE_S = 60.0  # the same for the run of a late update that was sent


@dataclass(slots=True, eq=False)
class Kept:
    """A training, and what decides how long it stays.

    Attributes:
        users: The number of conversations about it.
        is_unwanted: Whether it goes as soon as it has no user.
        delivered_in: The last attempt that got its update; 0 if none has.
        open_attempt: The newest attempt at its round that the site has heard of.
        has_closed: Whether its round is over.
        released_at: When its last conversation ended, in monotonic time.
        ask_at: When to ask next whether its round is still open.
    """

    training: Training
    users: int = 0
    is_unwanted: bool = False
    delivered_in: int = 0
    open_attempt: int = 1
    has_closed: bool = False
    released_at: float = field(default_factory=time.monotonic)
    ask_at: float = 0.0

    @property
    def assignment(self) -> Assignment:
        return self.training.assignment

    @property
    def is_delivered(self) -> bool:
        """Whether the newest attempt has the update."""
        return self.delivered_in >= self.open_attempt

    @property
    def is_useless(self) -> bool:
        return self.is_unwanted or isinstance(self.training.outcome, Exception)

    def serves(self, assignment: Assignment, digest: str) -> bool:
        """Return whether an assignment can use this. Its own round can't have an update that a later one has taken."""
        facts = self.training.work.facts
        is_taken = facts.later_round is not None and facts.left_behind != assignment
        return facts.digest == digest and not self.is_useless and not is_taken


class Trainings:
    """The trainings of an agent, with those that an earlier one has left on disk; thread-safe."""

    def __init__(self, site: AgentState) -> None:
        self._site = site
        self._store = WorkStore(site.settings.workdir, resume=site.settings.policy.resume)
        self._kept = [Kept(Training(site, work)) for work in self._store.load()]
        self._lock = threading.Lock()

    def all(self) -> list[Kept]:
        with self._lock:
            return list(self._kept)

    def open(self, assignment: Assignment) -> Kept:
        """Return the training that an assignment asks for, which may have begun or ended. `release` it afterwards."""
        digest = work_digest(assignment, self._site.settings)
        with self._lock:
            wanted = next((kept for kept in self._kept if kept.serves(assignment, digest)), None)
            if wanted is None:
                work = self._store.create(assignment, digest)
                wanted = Kept(Training(self._site, work))
                self._kept.append(wanted)
            wanted.users += 1
            wanted.open_attempt = assignment.attempt
            wanted.has_closed = False

            for other in self._kept:  # the run has moved on
                if other is not wanted and other.assignment.run == assignment.run:
                    self._close(other)
        return wanted

    def release(self, kept: Kept) -> None:
        """End a conversation's use of a training."""
        with self._lock:
            kept.users -= 1
            kept.is_unwanted |= not belongs_to_round(kept.assignment)
            kept.released_at = kept.ask_at = time.monotonic()
        kept.training.work.clear_progress()
        self.discard_useless()

    def take_late_update(self, assignment: Assignment, model: Path, into: Training) -> Result:
        """Give an assignment the late update that it asks for, as if `into` had just trained it from `model`.

        Raises:
            PeerError: The site has no such update, or another round has had it.
        """
        source, result = self._bind_late_update(assignment)
        if source.work.local_state.exists():
            source.work.copy_local_state().replace(into.work.local_state)
        discounted = late_result(
            result,
            trained_for=source.assignment,
            trained_from=self._site.models.path(source.assignment),
            sent_in=assignment,
            newest=model,
            out=into.work.update,
        )
        into.work.keep(discounted)
        return discounted

    def ask_about_rounds(self, link: Link) -> None:
        """Discard the trainings whose rounds are over. It asks less often the longer one has had no conversation."""
        answers: dict[str, OpenRound | None] = {}
        for kept in self.all():
            now = time.monotonic()
            if kept.users or now < kept.ask_at:
                continue
            released_at = kept.released_at
            kept.ask_at = now + min((now - released_at) / 4, ASK_LATE_S if kept.has_closed else ASK_S)

            run = kept.assignment.run
            if run not in answers:
                answers[run] = ask_open_round(link, run)
            with self._lock:
                if not kept.users and kept.released_at == released_at:  # otherwise the answer may be outdated
                    self._apply(kept, answers[run])
        self._limit_late_updates()
        self.discard_useless()

    def enforce_permission(self) -> None:
        """Discard what the site no longer allows, and show the progress of jobs that no conversation reports."""
        is_revoked = bool(self._kept) and self._site.memory.refused_key == self._site.identity.fingerprint
        is_allowed: dict[str, bool] = {}  # by run
        for kept in self.all():
            if kept.users:
                continue
            if kept.training.is_running:
                kept.training.work.note_progress(kept.assignment, kept.training.progress)
            run = kept.assignment.run
            if run not in is_allowed:
                is_allowed[run] = not is_revoked and has_permission(kept.assignment, self._site)
            kept.is_unwanted |= not is_allowed[run]
        self.discard_useless()

    def discard_useless(self) -> None:
        """End the jobs and delete the files that no attempt can use."""
        with self._lock:
            useless = [kept for kept in self._kept if kept.is_useless and not kept.users]
            self._kept = [kept for kept in self._kept if kept not in useless]
        for kept in useless:
            work = kept.training.work
            if work.update.exists() and not work.sent_marker.exists() and work.facts.later_round is None:
                log.info("unsent update deleted", extra={"run": kept.assignment.run, "round": kept.assignment.round})
            kept.training.discard()

    def close(self) -> None:
        """End all jobs. The agent's next start continues those whose files may stay."""
        for kept in self.all():
            if kept.training.work.lasting and not kept.is_unwanted:
                kept.training.stop()
            else:
                kept.training.discard()

    def _bind_late_update(self, assignment: Assignment) -> tuple[Training, Result]:
        """Return the training that an assignment names. It is on disk first that no other round may have it."""
        asked = assignment.late[self._site.settings.name]
        asked_key = (assignment.run, assignment.task, assignment.round - asked.age, asked.computation)
        with self._lock:
            for kept in self._kept:
                work = kept.training.work
                earlier = work.facts.left_behind
                if earlier is None or work.sent_marker.exists() or not assignment.may_be_late:
                    continue
                is_wanted = (earlier.run, earlier.task, earlier.round, earlier.computation_sha256()) == asked_key
                if not is_wanted or work.facts.later_round not in (None, assignment.round):
                    continue
                if earlier.secure and self._site.journal.has_summed(earlier):
                    continue
                result = kept.training.outcome or work.result()
                if isinstance(result, Result):
                    work.facts.later_round = assignment.round
                    work.save_facts()
                    return kept.training, result
        raise PeerError(Why.LATE_UPDATE_LOST(), public=Why.LATE_UPDATE_LOST())

    def _apply(self, kept: Kept, answer: OpenRound | None) -> None:
        """Act on what the coordinator says about a training's run; None if it can't be reached."""
        with suppress(OSError):
            kept.is_unwanted |= time.time() - kept.training.work.folder.stat().st_mtime > RETENTION_S
        if answer is None:
            return
        if answer.is_finished:
            kept.is_unwanted = True
        elif answer.round == kept.assignment.round:
            kept.open_attempt = answer.attempt
        else:
            self._close(kept)

    def _close(self, kept: Kept) -> None:
        """Note that a training's round is over. A late one stays for as long as its conversation lasts."""
        kept.has_closed = True
        is_late = kept.training.work.facts.left_behind is not None and kept.users > 0
        kept.is_unwanted |= not is_late and not self._is_for_later_round(kept)

    def _is_for_later_round(self, kept: Kept) -> bool:
        """Return whether this is a late update as a later round has got it."""
        return self._site.settings.name in kept.assignment.late

    def _limit_late_updates(self) -> None:
        """Keep the newest late update of the closed rounds, and as many older ones as fit into `SPARE_BYTES`."""
        closed = [kept for kept in self.all() if kept.has_closed and self._is_for_later_round(kept)]
        total_bytes = 0
        for kept in reversed(closed[:-1]):
            total_bytes += kept.assignment.model_bytes
            kept.is_unwanted |= total_bytes > SPARE_BYTES
