"""A coordinator's signed announcement of its next address or CA.

A proxy that inspects TLS can change any response. The signature keeps it from sending a site elsewhere for good, and
the site's nonce keeps it from repeating an announcement that has been withdrawn.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Self

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from pydantic import Field

from .encoding import b64, canonical_json, unb64
from .errors import BadRequest
from .messages import Message

ROUTE = "/v1/move"
CA_NAME = "Murmur coordinator CA"
CURVE = ec.SECP256R1()  # that of the coordinator's own CA
_ALGORITHM = ec.ECDSA(hashes.SHA256())


class Move(Message):
    """What will change. An empty field stays as it is.

    Attributes:
        url: The next address.
        ca: The next CA's certificate in PEM, or "system" for the CAs that the site's machine trusts.
    """

    url: str = Field(default="", max_length=2048, pattern=r"^(https://[!-~]+)?$")
    ca: str = Field(default="", max_length=65_536)


class AskMove(Message):
    """A site's question, with the move that it knows of, and whether it has made that move."""

    nonce: str = Field(pattern=r"^[0-9a-f]{32}$")
    known: Move | None = None
    has_moved: bool = False


class Whereabouts(Message):
    """Where a coordinator is, and where it will go.

    Behind TLS inspection, a site can't tell from a working connection that a move has happened. So this says it.

    Attributes:
        hosts: Its public host names.
        has_own_ca: Whether its certificate is from its own CA.
        move: The planned move, if any.
    """

    hosts: tuple[str, ...]
    has_own_ca: bool
    move: Move | None


class Announcement(Message):
    """The coordinator's whereabouts, with a signature for each of its public keys."""

    whereabouts: Whereabouts
    signatures: dict[str, str] = Field(max_length=8)

    @classmethod
    def signed(cls, whereabouts: Whereabouts, nonce: str, keys: Sequence[ec.EllipticCurvePrivateKey]) -> Self:
        keys_by_name = {key_name(key.public_key()): key for key in keys}
        statement = _statement(whereabouts, nonce, keys_by_name)
        signatures = {name: b64(key.sign(statement, _ALGORITHM)) for name, key in keys_by_name.items()}
        return cls(whereabouts=whereabouts, signatures=signatures)

    def is_signed_by(self, keys: Collection[str], nonce: str) -> bool:
        """Return whether one of these keys has signed it, with its list of keys, for the question with this nonce."""
        statement = _statement(self.whereabouts, nonce, self.signatures)
        for key in self.signatures.keys() & keys:
            with suppress(InvalidSignature, ValueError, BadRequest):
                public_key = ec.EllipticCurvePublicKey.from_encoded_point(CURVE, unb64(key))
                public_key.verify(unb64(self.signatures[key]), statement, _ALGORITHM)
                return True
        return False


def key_name(key: ec.EllipticCurvePublicKey) -> str:
    return b64(key.public_bytes(Encoding.X962, PublicFormat.CompressedPoint))


def _statement(whereabouts: Whereabouts, nonce: str, keys: Collection[str]) -> bytes:
    return canonical_json(["murmur move", nonce, whereabouts.model_dump(mode="json"), sorted(keys)])
