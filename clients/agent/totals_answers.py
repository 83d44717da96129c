"""Sends this site's answer about its totals, and keeps those of the other sites: see `protocol.totals_answers`.

totals.json    the newest answer of each other site that was signed with the key that this site trusts
"""

import logging
import threading
import time
from collections.abc import Iterable
from pathlib import Path

from pydantic import ValidationError

from murmur.protocol.encoding import unb64
from murmur.protocol.errors import BadRequest, MurmurError, OperatorError
from murmur.protocol.messages import Accepted
from murmur.protocol.system.files import write_json
from murmur.protocol.totals_answers import ROUTE, Answer, SignedAnswer, SignedAnswers

from ..identity import Identity
from ..settings import SitePolicy
from ..site.memory import Memory
from .peer_keys import PeerKeys
from .requests import Channel, message_json

log = logging.getLogger(__name__)

RETRY_S = 5.0  # after an answer was not delivered


class OwnAnswer:
    """The sender of this site's answer. Only one thread may use it."""

    def __init__(self, name: str, identity: Identity, memory: Memory) -> None:
        self._name = name
        self._identity = identity
        self._memory = memory
        self._delivered: tuple[Answer, int] | None = None  # with the link's `interruptions` at that time
        self._retry_at = 0.0

    def send_if_due(self, link: Channel, answer: Answer) -> None:
        """Send the answer if it has changed, or if the coordinator may have been restored since it was sent."""
        state = answer, link.interruptions
        if state == self._delivered or time.monotonic() < self._retry_at:
            return

        try:
            has_nothing_to_withdraw = answer == "unanswered" and not self._memory.answer_number
            if not has_nothing_to_withdraw:
                link.signed(ROUTE, message_json(self._sign(answer)), Accepted, tries=1)
        except MurmurError as error:  # polls meet the same error, and log it
            log.debug("the answer about totals was not sent", extra={"why": error.detail})
            self._retry_at = time.monotonic() + RETRY_S
            return
        self._delivered = state

    def _sign(self, answer: Answer) -> SignedAnswer:
        # The clock keeps the numbers rising if the site's folder is restored, and the record if the clock is set back.
        number = max(time.time_ns() // 1_000_000, self._memory.answer_number + 1)
        self._memory.answer_number = number
        return SignedAnswer.sign(self._name, answer, number, self._identity.key)


class PeerAnswers:
    """The other sites' answers in an agent's working folder; thread-safe."""

    def __init__(self, folder: Path, keys: PeerKeys) -> None:
        self._file = folder / "totals.json"
        self._keys = keys
        self._lock = threading.Lock()

    def learn(self, received: Iterable[SignedAnswer], policy: SitePolicy) -> dict[str, Answer]:
        """Keep the new answers that are signed with their sites' keys, and return all that count, by site.

        A key counts if the policy lists it, or if this site knows it from masked rounds. So the coordinator can neither
        forge an answer, nor bring back one that this site has seen withdrawn.

        Raises:
            OperatorError: A file is damaged.
        """
        known_keys = self._keys.known()

        def is_authentic(signed: SignedAnswer) -> bool:
            try:
                public_key = unb64(signed.public_key)
            except BadRequest:
                return False
            is_trusted = policy.key_is_trusted(signed.site, public_key)
            if is_trusted is None:  # the policy does not list the site
                is_trusted = known_keys.get(signed.site) == public_key
            return is_trusted and signed.is_signed_by(public_key)

        with self._lock:
            stored = self._read()
            kept = {signed.site: signed for signed in stored if is_authentic(signed)}
            for signed in received:
                if signed.replaces(kept.get(signed.site)) and is_authentic(signed):
                    kept[signed.site] = signed

            if (*kept.values(),) != stored:
                write_json(self._file, SignedAnswers(answers=(*kept.values(),)).model_dump(mode="json"))
        return {site: signed.answer for site, signed in kept.items()}

    def _read(self) -> tuple[SignedAnswer, ...]:
        try:
            return SignedAnswers.model_validate_json(self._file.read_bytes()).answers
        except FileNotFoundError:
            return ()
        except OSError, ValidationError:
            raise OperatorError(f"{self._file} is damaged: restore or delete it") from None
