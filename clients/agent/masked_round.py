"""A client's part of one masked round: binds the terms to the local model file, and answers each step."""

from collections.abc import Callable, Mapping, Sequence

from murmur.engine.task.job import Result
from murmur.engine.task.masked_upload import MaskedUpload
from murmur.privacy import bodies
from murmur.privacy.client import ClientSession
from murmur.privacy.own_parts import compares_weights_and_rows
from murmur.privacy.terms import context_of
from murmur.protocol.errors import PeerError
from murmur.protocol.messages import AnswerKind, Assignment, SecureTerms, Step, StepKind
from murmur.protocol.row_sketch import RowSketch
from murmur.protocol.tensors import Layout
from murmur.protocol.totals_answers import Answers

from ..identity import Identity
from ..settings import SitePolicy
from ..site.policy import require_enough_rows
from .peer_journal import PeerJournal


class MaskedPart:
    """The secure aggregation part of a conversation.

    Whatever its methods return may be sent. They raise PrivacyRefusal if this client must not continue.

    Attributes:
        can_mask: Whether the other clients' shares have arrived and passed the checks, so that `mask` may be called.
        survivors: The clients whose updates are in the sum, once the coordinator has named them.
    """

    def __init__(
        self,
        assignment: Assignment,
        terms: SecureTerms,
        layout: Layout,
        *,
        me: str,
        identity: Identity,
        policy: SitePolicy,
        memory: PeerJournal,
        read_answers: Callable[[], Answers] = dict,
        read_partners: Callable[[], Mapping[str, bytes]] = dict,
        weights_sha256: str = "",
    ) -> None:
        """Start a session that is bound to this assignment and its terms.

        Args:
            assignment: This client's part of the round.
            terms: The round's cohort and thresholds.
            layout: The tensors that this client sends.
            me: This client's name.
            identity: The key that signs its messages.
            policy: The site's limits, which the session enforces.
            memory: The journal of earlier rounds.
            read_answers: Returns the sites' verified answers about their totals, once their keys are known.
            read_partners: Returns the keys of all sites that the run may select, or none if they are unknown.
            weights_sha256: That of the model alone, if its version has further tensors or notes. The journal then
                compares the sum with all others from the same weights.
        """
        self._assignment = assignment
        self._in_journal = assignment.model_copy(update={"model": weights_sha256 or assignment.model})
        self._layout = layout
        self._rounding = rounding_key(identity, assignment)
        self._terms = terms
        self._policy = policy
        self._journal = memory
        self._read_answers = read_answers
        self._read_partners = read_partners
        self._masking = policy.masking
        self._context = context_of(assignment, layout, terms)
        self._session = ClientSession(
            self._context,
            me,
            identity.key,
            policy=policy.masking,
            known={},  # `PeerKeys.check` decides, because it also knows the fingerprints in the policy
            joined=_JoinedAttempts(memory),
        )
        self._rows: RowSketch | None = None
        self._state_round: int | None = None
        self.can_mask = False
        self.survivors: Sequence[str] = ()

    def advert(self) -> str:
        """Return this client's public keys for the round. That it created keys is on disk before they are sent."""
        advert = self._session.advertise()
        self._journal.join(self._session.context_sha256)
        return advert

    def answer(self, step: Step) -> tuple[AnswerKind, str] | None:
        """Return the kind and the body of the answer to a step of the coordinator, or None if it needs none.

        The steps come in the order of the cases below. The journal checks each against earlier rounds.
        """
        match step.kind:
            case StepKind.ROSTER:  # the other clients' keys
                shares = self._session.share(step.body)
                keys = self._journal.keys
                self._masking = keys.admit_round(self._session.peers, self._policy, self._terms, self._read_partners)
                return AnswerKind.SHARES, shares
            case StepKind.INBOX:  # the shares that the other clients encrypted for this one
                self._session.open(step.body)
                # Before the upload: a sum that was unmasked once may only be repeated with exactly the same clients.
                # Only clients that have sent shares can have updates in the sum.
                self._journal.check_sum(self._in_journal, self._session.dealers, self._read_answers())
                self.can_mask = True
                return None
            case StepKind.SURVIVORS:  # the clients whose updates are in the sum
                self.survivors = bodies.load_survivors(step.body, len(self._terms.cohort)).clients
                self._journal.check_sum(self._in_journal, self.survivors, self._read_answers())
                if late := self._assignment.late:
                    on_time = set(self.survivors).difference(late)
                    self._masking.check_on_time(len(on_time), self._terms.min_clients)
                return AnswerKind.AGREE, self._session.agree(step.body)
            case StepKind.REVEAL:  # the request for the shares that unmask the sum
                unmasking_shares = self._session.reveal(step.body)
                self._journal.remember_sum(
                    self._in_journal, self.survivors, self._read_answers(), self._rows, self._state_round
                )
                return AnswerKind.REVEAL, unmasking_shares
            case _:
                raise PeerError(f"{step.kind} asks for nothing").without_data()

    def mask(self, result: Result, state_round: int | None = None) -> MaskedUpload:
        """Return the trainer's result as the masked upload, which alone reveals nothing.

        `state_round` is the round whose local state a training has started from, or 0 without one.

        Raises:
            BadUpdate: The update is not finite, or has another layout than the model.
        """
        require_enough_rows(self._assignment, result, self._policy)
        self._state_round = state_round
        if state_round is not None:
            self._journal.check_state(self._in_journal, state_round)
        if compares_weights_and_rows(self._assignment):
            self._rows = _rows_of(result)
        if self._rows:
            self._journal.check_rows(self._in_journal, self._rows)
        return MaskedUpload(self._session, self._assignment, self._layout, result, self._rounding)


def rounding_key(identity: Identity, assignment: Assignment) -> bytes:
    """Return the key that decides which values a site rounds up. The same sites can repeat a run with it, bit for bit.

    It must be secret: whoever knows how each site rounds can tell from a sum which site a value came from.
    """
    purpose = f"rounding {assignment.model} {assignment.seed} {assignment.round}"
    return bytes.fromhex(identity.secret_for(purpose))


def _rows_of(result: Result) -> RowSketch | None:
    """Return the rows behind a result, or at least their number; None if it has none."""
    if result.rows:
        return RowSketch.model_validate_json(result.rows)
    return RowSketch(rows=result.examples) if result.examples else None


class _JoinedAttempts:
    """The journal of joined attempts, in the form that the session expects."""

    def __init__(self, memory: PeerJournal) -> None:
        self._journal = memory

    def __contains__(self, digest: object) -> bool:
        return isinstance(digest, str) and self._journal.has_joined(digest)
