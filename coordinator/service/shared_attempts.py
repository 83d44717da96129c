"""What all requests of a cohort need from their attempt, read and computed once instead of for each request.

Only facts that can't change are kept: the attempt's terms, and the messages of the states that it has left. So every
coordinator has the same, and a restart loses nothing.
"""

import threading
from functools import cached_property

from murmur.privacy.context import Context
from murmur.privacy.server import ServerSession
from murmur.protocol.encoding import b64
from murmur.protocol.messages import INLINE_BYTES, AnswerKind, Assignment, Kind
from murmur.protocol.tensors import Layout, masked_layout, read_layout

from ..blobs import Blobs
from ..core import masked_round
from ..core.rounds import State
from ..store import Store
from ..store.attempts import Attempt, Key

MAX_CACHED = 256  # pairs of a run and a group; a full cache is emptied


class SharedAttempt:
    """An attempt with a cohort, or one of its groups. In a plain round, `attempt` has no clients."""

    def __init__(self, store: Store, blobs: Blobs, attempt: Attempt) -> None:
        self._store = store
        self._blobs = blobs
        self.attempt = attempt

    @cached_property
    def assignment(self) -> Assignment:
        """The common part of its assignments."""
        return masked_round.assignment(self.attempt, "", 1)

    @cached_property
    def earlier_code(self) -> str:
        """The code with which the run had finished, if it has got more rounds since; otherwise empty."""
        run = self.attempt.key.run
        return self._store.runs.view(run).code if self._store.reopening.finished_versions(run) else ""

    @cached_property
    def small_model(self) -> str:
        """The model in base64; empty if it is too large for a message."""
        if self.attempt.base_bytes > INLINE_BYTES:
            return ""
        return b64(self._blobs.path(self.attempt.base).read_bytes())

    @cached_property
    def upload_layout(self) -> Layout:
        """The required layout of an upload."""
        if self.attempt.threshold:  # a masked round
            return masked_layout(self._context.dim, self._context.aux, self._context.ring_bits)
        if self.attempt.kind != Kind.TRAIN:
            return Layout(())
        model = read_layout(self._blobs.path(self.attempt.base))
        return self.assignment.sent_layout(model).update(self.attempt.train.wire)

    @cached_property
    def session(self) -> ServerSession:
        """The coordinator's side of secure aggregation for this cohort."""
        return ServerSession(self._context, self._store.clients.identities(self.attempt.cohort))

    @cached_property
    def _context(self) -> Context:
        return masked_round.context(self.attempt, read_layout(self._blobs.path(self.attempt.base)))

    @cached_property
    def adverts(self) -> dict[str, str]:
        """The messages in which the clients advertised their keys, by client."""
        return self._attempt_after(State.KEYS).answers(AnswerKind.ADVERT)

    @cached_property
    def roster(self) -> str:
        """The message that tells every client the cohort's keys."""
        return self.session.roster(self.adverts)

    @cached_property
    def shares(self) -> dict[str, str]:
        """The messages with the clients' encrypted secret shares, by sender."""
        return self._attempt_after(State.SHARES).answers(AnswerKind.SHARES)

    @cached_property
    def survivors(self) -> str:
        """The message that lists the clients whose updates are in the sum."""
        uploaded = [participation.client for participation in self._attempt_after(State.COLLECTING).uploaded]
        return self.session.survivors(self.adverts, self.shares, uploaded)

    @cached_property
    def agrees(self) -> dict[str, str]:
        """The messages in which the clients signed the list of survivors, by client."""
        return self._attempt_after(State.AGREEING).answers(AnswerKind.AGREE)

    def _attempt_after(self, state: State) -> Attempt:
        """Return the attempt with all messages of a state that it has left, reloading it if the cached one is older."""
        attempt = self.attempt
        if not attempt.state.after(state):
            attempt = self._store.rounds.load(attempt.key).group(attempt.parts[0].group)
            self.attempt = attempt
        assert attempt.state.after(state), "a state's messages are used only when they are final"
        return attempt


class SharedAttempts:
    """A thread-safe cache of the last used attempt of each run and group."""

    def __init__(self, store: Store, blobs: Blobs) -> None:
        self._store = store
        self._blobs = blobs
        self._attempts: dict[tuple[str, int], SharedAttempt] = {}
        self._lock = threading.Lock()

    def get(self, key: Key, group: int) -> SharedAttempt:
        """Return the shared data of an attempt's group. It replaces that of the run's other attempts in the cache.

        In a run without groups, `group` is 0, which stands for the whole attempt.
        """
        with self._lock:
            shared = self._attempts.get((key.run, group))
            if shared is not None and shared.attempt.key == key:
                return shared

            attempt = self._store.rounds.head_of(key)
            if attempt.threshold:  # only a masked round needs its clients and their messages
                attempt = self._store.rounds.load(key).group(group)

            if len(self._attempts) >= MAX_CACHED:
                self._attempts.clear()
            shared = SharedAttempt(self._store, self._blobs, attempt)
            self._attempts[key.run, group] = shared
            return shared

    def forget(self, key: Key, group: int) -> None:
        """Free the messages of an attempt that no longer needs them."""
        with self._lock:
            shared = self._attempts.get((key.run, group))
            if shared and shared.attempt.key == key:
                del self._attempts[key.run, group]
