"""The part of the service with which a site and the coordinator compare their memories: see `protocol.catch_up`."""

from contextlib import suppress
from dataclasses import replace

from murmur.privacy.dp.plan import view_of
from murmur.protocol.catch_up import CoordinatorMemory, Forgotten, LostState, PastAssignment, SiteMemory
from murmur.protocol.errors import NotFound
from murmur.protocol.messages import AnswerKind, Kind, OpenRound
from murmur.protocol.reasons import Why

from ..core import masked_round
from ..core.turns import Turn
from ..core.wakeups import Hub
from ..store import Store


class CatchingUp:
    """The service's operations for a site or a coordinator that has lost a part of its memory."""

    _store: Store
    _hub: Hub

    def memory_of(self, client: str, skip: int = 0) -> CoordinatorMemory:
        """Return a page of what the coordinator knows of a site."""
        return self._store.site_memories.page(client, skip)

    def past_assignment(self, client: str, assignment_id: str) -> PastAssignment:
        """Return an earlier assignment of a site. Raises NotFound, and NotAllowed if it is another client's."""
        if returned := self._store.site_memories.returned(client, assignment_id):
            return returned

        key, _, part = self._store.assignments.load_for_client(assignment_id, client)
        if not key.round or not part.fence:
            raise NotFound(f"{assignment_id!r} is no work that a round has handed out")

        attempt = self._store.rounds.load(key).group(part.group)
        if self._store.site_memories.was_final_evaluation(key):
            attempt = replace(attempt, kind=Kind.EVALUATE)
        # A site that has signed the list of updates may have helped to unmask them, even if its answer came too late.
        has_signed = attempt.threshold and AnswerKind.AGREE in part.answers
        members = tuple(member.client for member in attempt.uploaded) if has_signed else ()
        return PastAssignment(assignment=masked_round.assignment(attempt, client, part.fence), members=members)

    def compare_memory(self, client: str, memory: SiteMemory) -> Forgotten:
        """Take over what a site knows and the coordinator has lost, and tell the site which of its work that is."""
        lost = self._store.restores.compare(client, memory)
        for run in {entry.run for entry in lost if entry.noisy}:
            with suppress(NotFound):  # the run is lost itself
                self._update_privacy_total(run)
        self._hub.wake_conductor()
        return Forgotten(ids=tuple(entry.id for entry in lost))

    def take_back_assignment(self, client: str, past: PastAssignment) -> None:
        """Keep a lost assignment for its site. Raises NotFound unless it is the site's part of a lost attempt."""
        self._store.site_memories.take_back(client, past)

    def open_round(self, client: str, run: str) -> OpenRound:
        """Return the attempt that a run is at. Raises NotFound unless the run can select the client."""
        recipe = self._store.runs.recipe(run)
        if recipe.task not in self._store.clients.tasks_of(client) or not recipe.cohort.among([client]):
            raise NotFound(Why.NO_RUN(run=run))
        uses_turn = Turn(self._store, run).is_in_use()
        state_round = self._store.assignments.last_counted(client, run)
        answer = self._store.rounds.open_round(run)
        return answer.model_copy(update={"uses_turn": uses_turn, "state_round": state_round})

    def report_lost_state(self, client: str, lost: LostState) -> None:
        """Record that a site continues a run without its local state. Raises NotFound unless it took part."""
        if not self._store.manifests.may_read(client, lost.run):
            raise NotFound(Why.NO_RUN(run=lost.run))
        self._store.run_sites.add_lost_state(lost.run, client, lost.round)

    def _update_privacy_total(self, run: str) -> None:
        recipe = self._store.runs.recipe(run)
        if recipe.dp.of_clients and (events := self._store.ledger.of(run)):
            self._store.ledger.report(run, view_of(recipe, events))
