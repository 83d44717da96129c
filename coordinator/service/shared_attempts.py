"""What all requests of a cohort need from their attempt, read and computed once instead of for each request.

Only facts that can't change are kept: the attempt's terms, and the messages of the states that it has left. So every
coordinator has the same, and a restart loses nothing.
"""

from __future__ import annotations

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

KEPT = 256  # runs and groups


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
    def small_model(self) -> str:
        """The model in base64; empty if it is too large for a message."""
        small = self.attempt.base_bytes <= INLINE_BYTES
        return b64(self._blobs.path(self.attempt.base).read_bytes()) if small else ""

    @cached_property
    def upload_layout(self) -> Layout:
        """The required layout of an upload."""
        if self.attempt.threshold:
            return masked_layout(self._context.dim, self._context.aux, self._context.ring_bits)
        if self.attempt.kind != Kind.TRAIN:
            return Layout(())
        model = read_layout(self._blobs.path(self.attempt.base))
        return self.assignment.sent_layout(model).update(self.attempt.recipe.train.wire)

    @cached_property
    def session(self) -> ServerSession:
        return ServerSession(self._context, self._store.clients.identities(self.attempt.cohort))

    @cached_property
    def _context(self) -> Context:
        return masked_round.context(self.attempt, read_layout(self._blobs.path(self.attempt.base)))

    @cached_property
    def adverts(self) -> dict[str, str]:
        return self._after(State.KEYS).answers(AnswerKind.ADVERT)

    @cached_property
    def roster(self) -> str:
        return self.session.roster(self.adverts)

    @cached_property
    def shares(self) -> dict[str, str]:
        return self._after(State.SHARES).answers(AnswerKind.SHARES)

    @cached_property
    def survivors(self) -> str:
        uploaded = [part.client for part in self._after(State.COLLECTING).uploaded]
        return self.session.survivors(self.adverts, self.shares, uploaded)

    @cached_property
    def agrees(self) -> dict[str, str]:
        return self._after(State.AGREEING).answers(AnswerKind.AGREE)

    def _after(self, state: State) -> Attempt:
        """The attempt with all messages of a state that it has left."""
        attempt = self.attempt
        if not attempt.state.after(state):
            self.attempt = attempt = self._store.rounds.load(attempt.key).group(attempt.parts[0].group)
        assert attempt.state.after(state), "a state's messages are used only when they are final"
        return attempt


class SharedAttempts:
    """The last used attempt of each run and group; thread-safe."""

    def __init__(self, store: Store, blobs: Blobs) -> None:
        self._store = store
        self._blobs = blobs
        self._attempts: dict[tuple[str, int], SharedAttempt] = {}
        self._lock = threading.Lock()

    def get(self, key: Key, group: int) -> SharedAttempt:
        with self._lock:
            shared = self._attempts.get((key.run, group))
            if shared is None or shared.attempt.key != key:
                attempt = self._store.rounds.head_of(key)
                if attempt.threshold:
                    attempt = self._store.rounds.load(key).group(group)
                if len(self._attempts) >= KEPT:
                    self._attempts.clear()
                shared = self._attempts[key.run, group] = SharedAttempt(self._store, self._blobs, attempt)
            return shared

    def forget(self, key: Key, group: int) -> None:
        """Free the messages of an attempt that needs no more."""
        with self._lock:
            if (shared := self._attempts.get((key.run, group))) and shared.attempt.key == key:
                del self._attempts[key.run, group]
