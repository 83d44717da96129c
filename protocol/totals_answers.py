"""Each site's signed answer to the question who may learn its totals and results.

Totals and results are a site's numbers of people and events, its metrics and its estimates. No answer affects the
protection of a person or of a site's update.

    yes            Results may name them, or reveal them by subtraction.
    coordinator    Results must not reveal them, but the coordinator's process may work them out from its sums.
    no             The other sites refuse the sums from which it could. A site that has not answered is treated alike.

An agent sends its answer when it starts and when the answer changes. It fetches the others' before an evaluation.
"""

from collections.abc import Iterable, Mapping
from typing import Literal, Self

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from pydantic import Field

from .encoding import b64, canonical_json, unb64
from .errors import BadRequest
from .messages import Count, Message
from .recipes.base import Name

ROUTE = "/v1/totals"
_CONTEXT = b"murmur-totals-answer-1\n"

Answer = Literal["yes", "coordinator", "no", "unanswered"]
Answers = Mapping[str, Answer]  # by site


class SignedAnswer(Message):
    """A site's answer. Key and signature are in base64.

    Attributes:
        number: Grows with each answer that the site signs, so that an earlier one can't replace a later one.
    """

    site: Name
    answer: Answer
    number: Count
    public_key: str = Field(max_length=64)
    signature: str = Field(max_length=100)

    @classmethod
    def sign(cls, site: str, answer: Answer, number: int, key: Ed25519PrivateKey) -> Self:
        """Return the answer of a site with this identity key."""
        public_key = b64(key.public_key().public_bytes_raw())
        signature = b64(key.sign(_signed_bytes(site, answer, number)))
        return cls(site=site, answer=answer, number=number, public_key=public_key, signature=signature)

    def is_signed_by(self, public_key: bytes) -> bool:
        """Return whether the answer names this key, and has its signature."""
        signed = _signed_bytes(self.site, self.answer, self.number)
        try:
            Ed25519PublicKey.from_public_bytes(public_key).verify(unb64(self.signature), signed)
        except BadRequest, InvalidSignature, ValueError:
            return False
        return self.public_key == b64(public_key)

    def replaces(self, earlier: SignedAnswer | None) -> bool:
        """Return whether this is newer than another answer of its site. Each key has its own numbers."""
        return earlier is None or self.public_key != earlier.public_key or self.number > earlier.number


class SignedAnswers(Message):
    """The newest answer of each site, also of those that have left."""

    answers: tuple[SignedAnswer, ...] = ()


def known_to_coordinator(answers: Answers, listed: Iterable[str] = ()) -> frozenset[str]:
    """Return the sites whose totals the coordinator may work out. `listed` is a policy's `totals_agreed`."""
    return known_to_readers(answers, listed) | {site for site, answer in answers.items() if answer == "coordinator"}


def known_to_readers(answers: Answers, listed: Iterable[str] = ()) -> frozenset[str]:
    """Return the sites whose totals may follow from results. A site's own "no" overrides the policies that list it."""
    agreeing = {site for site, answer in answers.items() if answer == "yes"}
    return frozenset(agreeing | {site for site in listed if answers.get(site) != "no"})


def _signed_bytes(site: str, answer: Answer, number: int) -> bytes:
    return _CONTEXT + canonical_json([site, answer, number])
