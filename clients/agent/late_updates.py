"""The updates that were finished after their rounds had closed, and that wait for a later round."""

from __future__ import annotations

import shutil
import threading
from dataclasses import dataclass
from pathlib import Path

from murmur.engine.task.job import Result
from murmur.engine.task.late_result import late_result
from murmur.protocol.errors import PeerError
from murmur.protocol.messages import Assignment, LateUpdate
from murmur.protocol.reasons import Why

from .work_folders import ResumableWork


@dataclass(kw_only=True, slots=True)
class KeptUpdate:
    """An update that has never left the site. Its files belong to the conversation that trained it.

    Attributes:
        assignment: What it was trained for.
        model: The version that it was trained from.
        local_state: The file in which the training has left its local state, if it has one.
        round: The only round that may have it; None until one asks.
    """

    assignment: Assignment
    model: Path
    result: Result
    local_state: Path
    round: int | None = None


class LateUpdates:
    """The kept updates of an agent; thread-safe. They are only in memory, so a restart can't send one twice."""

    def __init__(self) -> None:
        self._kept: list[KeptUpdate] = []
        self._lock = threading.Lock()

    def keep(self, update: KeptUpdate) -> None:
        """Offer an update to later rounds of its run, until it is withdrawn."""
        with self._lock:
            self._kept.append(update)

    def withdraw(self, update: KeptUpdate) -> None:
        with self._lock:
            self._kept = [kept for kept in self._kept if kept is not update]

    def result_for(self, assignment: Assignment, asked: LateUpdate, model: Path, work: ResumableWork) -> Result:
        """Write the kept update that an assignment asks for to its folder, as if it had just been trained.

        Args:
            assignment: The site's part of the later round.
            asked: The update that the round's terms name.
            model: The version that the round starts from.
            work: The assignment's folder.

        Raises:
            PeerError: The site has no such update, or another round has had it.
        """
        kept = self._take(assignment, asked)
        if kept.local_state.exists():
            shutil.copyfile(kept.local_state, work.local_state)
        return late_result(
            kept.result,
            trained_for=kept.assignment,
            trained_from=kept.model,
            sent_in=assignment,
            newest=model,
            out=work.update,
        )

    def _take(self, assignment: Assignment, asked: LateUpdate) -> KeptUpdate:
        """Return the update, and bind it to this round. Each attempt at the round must get the same."""
        wanted = (assignment.run, assignment.task, assignment.round - asked.age, asked.computation)
        with self._lock:
            for kept in self._kept:
                earlier = kept.assignment
                is_wanted = (earlier.run, earlier.task, earlier.round, earlier.computation_sha256()) == wanted
                if is_wanted and kept.round in (None, assignment.round) and assignment.may_be_late:
                    kept.round = assignment.round
                    return kept
        raise PeerError(Why.LATE_UPDATE_LOST(), public=Why.LATE_UPDATE_LOST())
