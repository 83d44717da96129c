"""A client's part of one masked round: binds the terms to the local model file, and answers each step."""

from __future__ import annotations

from pathlib import Path

from murmur.privacy import bodies
from murmur.privacy.client import ClientSession, Policy
from murmur.privacy.terms import context_of
from murmur.protocol.errors import PeerError
from murmur.protocol.messages import AnswerKind, Assignment, SecureTerms, Step, StepKind
from murmur.protocol.tensors import Layout

from ..identity import Identity
from ..job import Result
from ..settings import SitePolicy
from ..updates import write_masked
from .peer_journal import PeerJournal


class MaskedPart:
    """The secure aggregation part of a conversation. Its results can be sent; refusals are raised as PrivacyRefusal."""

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
    ) -> None:
        """layout: the model's."""
        self._assignment = assignment
        self._layout = layout
        self._terms = terms
        self._policy = policy
        self._memory = memory
        self._context = context_of(assignment, layout, terms)
        self._session = ClientSession(
            self._context,
            me,
            identity.key,
            policy=Policy(
                min_clients=policy.min_clients,
                min_threshold=policy.min_threshold,
                min_degree=policy.min_degree,
                colluders=policy.colluders,
            ),
            known={},  # `PeerJournal.check_peers` decides, because it also knows the fingerprints in the policy
            joined=_Joined(memory),
        )
        self.opened = False

    def advert(self) -> str:
        """This client's keys for the round. That it created some is on disk before they are sent."""
        text = self._session.advertise()
        self._memory.join(self._session.context_sha256)
        return text

    def answer(self, step: Step) -> tuple[AnswerKind, str] | None:
        """The answer to a step of the coordinator; None if it needs none."""
        match step.kind:
            case StepKind.ROSTER:
                text = self._session.share(step.body)
                self._memory.check_peers(self._session.peers, self._policy)
                self._memory.remember_peers(self._session.peers)
                return AnswerKind.SHARES, text
            case StepKind.INBOX:
                self._session.open(step.body)
                # Before the upload: a sum that was unmasked once may only be repeated with exactly the same clients.
                self._memory.check_sum(self._assignment, self._session.dealers)
                self.opened = True
                return None
            case StepKind.SURVIVORS:
                self._summed = bodies.load_survivors(step.body, len(self._terms.cohort)).clients
                self._memory.check_sum(self._assignment, self._summed)
                return AnswerKind.AGREE, self._session.agree(step.body)
            case StepKind.REVEAL:
                text = self._session.reveal(step.body)
                self._memory.remember_sum(self._assignment, self._summed)
                return AnswerKind.REVEAL, text
            case _:
                raise PeerError(f"{step.kind} asks for nothing")

    def write(self, path: Path, result: Result) -> None:
        """Write the trainer's result as the masked upload. The file alone reveals nothing.

        Raises BadUpdate for an update that is not finite or has another layout than the model.
        """
        write_masked(path, self._session, self._assignment, self._layout, result)


class _Joined:
    """The journal of joined attempts, in the form that the session expects."""

    def __init__(self, memory: PeerJournal) -> None:
        self._memory = memory

    def __contains__(self, digest: object) -> bool:
        return isinstance(digest, str) and self._memory.has_joined(digest)
