"""Messages of secure aggregation: canonical JSON, signed and validated field by field.

All messages come from the other side and may be malicious. Anything but the canonical form of the expected message
raises BadRequest, an invalid signature raises PrivacyRefusal.

A *body* is the text of a message. In a round, the kinds of bodies follow each other in this order:

    advert      from each client    its public keys
    roster      to all clients      the adverts of U1
    shares      from each client    encrypted shares of its two secrets, and commitments to them
    inbox       to each client      the shares that it holds, and the digests of the commitments of U2
    survivors   to all clients      U3
    agree       from each client    its signature on U3
    signatures  to each client      the signatures of the holders of its secrets
    reveal      from each client    the shares that unmask the sum

    U1, U2, U3 = clients that sent keys, that distributed shares, whose updates are summed; u = a client's id
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from murmur.protocol.encoding import DIGEST, b64, canonical_json, parse_json, unb64
from murmur.protocol.errors import BadRequest
from murmur.protocol.refusals import refusal

from .context import Context
from .keys import KEY_BYTES, SEALED_BYTES, check_canonical
from .shamir import SHARE_BYTES, parse_share

SIGNATURE_BYTES = 64
_DOMAIN = b"murmur secure aggregation 1\n"  # separates these signatures from those for any other purpose
_MEMBER_BYTES = 1024  # size limit of any body, per client of the cohort


def dump(kind: str, fields: Mapping[str, Any]) -> str:
    """Return an unsigned body of this kind, as canonical JSON."""
    return canonical_json({**fields, "kind": kind}).decode()


def dump_signed(kind: str, fields: Mapping[str, Any], identity: Ed25519PrivateKey) -> str:
    """Return a body with its Ed25519 signature (RFC 8032) over the canonical JSON of all other fields."""
    signature = identity.sign(_DOMAIN + canonical_json({**fields, "kind": kind}))
    return dump(kind, {**fields, "signature": b64(signature)})


def load(body: Any, kind: str, keys: frozenset[str], *, members: int) -> dict[str, Any]:
    """Parse a body and return its fields. Their values and the signature are not checked.

    Args:
        body: The untrusted text.
        kind: The expected kind of message.
        keys: The expected keys, apart from "kind".
        members: The number of clients that the body may list, which limits its size.

    Raises:
        BadRequest: The body is too large, not canonical JSON, or has another kind or other keys.
    """
    if not isinstance(body, str) or not body.isascii():
        raise BadRequest(f"{kind}: the body must be ASCII text")

    fields = parse_json(body.encode(), limit_bytes=_MEMBER_BYTES * (members + 4))
    expected_keys = keys | {"kind"}
    if not isinstance(fields, dict) or fields.get("kind") != kind or fields.keys() != expected_keys:
        raise BadRequest(f"{kind}: the body must be an object with the keys {', '.join(sorted(expected_keys))}")
    if _canonical_text(fields) != body:
        raise BadRequest(f"{kind}: the body is not canonical JSON")
    return fields


def _canonical_text(value: Any) -> str:
    try:
        return canonical_json(value).decode()
    except RecursionError:  # the writer has a lower limit for nesting than the reader
        raise BadRequest("the body is not canonical JSON") from None


def check_signature(fields: Mapping[str, Any], key: bytes, signer: str) -> None:
    """Raise PrivacyRefusal unless `fields` (with kind and signature) were signed by this key."""
    signature = parse_bytes(fields["signature"], SIGNATURE_BYTES, "signature")
    statement = {name: value for name, value in fields.items() if name != "signature"}
    check_statement(statement, signature, key, signer)


def check_statement(statement: Mapping[str, Any], signature: bytes, key: bytes, signer: str) -> None:
    """Raise PrivacyRefusal, naming the signer, unless `signature` is this Ed25519 key's signature on the statement."""
    try:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, _DOMAIN + canonical_json(statement))
    except InvalidSignature, ValueError:
        kind = statement["kind"]
        raise refusal("bad_signature", f"{signer} did not sign this {kind}", clients=[signer]) from None


def parse_text(value: Any, label: str) -> str:
    """Return a JSON string. Like the parsers below, raise BadRequest with `label` for any other value."""
    if not isinstance(value, str):
        raise BadRequest(f"{label} must be text")
    return value


def parse_bytes(value: Any, size: int, label: str) -> bytes:
    """Decode the canonical base64 of exactly `size` bytes."""
    decoded = unb64(parse_text(value, label))
    if len(decoded) != size or b64(decoded) != value:  # base64 can encode the same bytes in several ways
        raise BadRequest(f"{label} must be the base64 of {size} bytes")
    return decoded


def parse_digest(value: Any, label: str) -> bytes:
    """Decode a SHA-256 digest from 64 hex digits."""
    if not DIGEST.fullmatch(parse_text(value, label)):
        raise BadRequest(f"{label} must be 64 hex digits")
    return bytes.fromhex(value)


def parse_object(value: Any, label: str) -> dict[str, Any]:
    """Return a JSON object."""
    if not isinstance(value, dict):
        raise BadRequest(f"{label} must be an object")
    return value


def parse_ids(value: Any, label: str) -> tuple[str, ...]:
    """Return the ids in a JSON list, which must be sorted and unique."""
    if not isinstance(value, list) or not all(isinstance(name, str) for name in value):
        raise BadRequest(f"{label} must be a list of ids")
    if sorted(set(value)) != value:
        raise BadRequest(f"{label} must be sorted, each id once")
    return tuple(value)


@dataclass(frozen=True, kw_only=True, slots=True)
class Advert:
    """A client's public keys for one attempt.

    Attributes:
        client: The client's id.
        identity: Its long-term Ed25519 key.
        channel: Its X25519 key for encrypting shares.
        mask: Its X25519 key for pair masks.
        fields: The message as it was signed, with the signature.
    """

    client: str
    identity: bytes
    channel: bytes
    mask: bytes
    fields: dict[str, Any]

    KEYS = frozenset({"client", "context", "identity", "channel", "mask", "signature"})

    @staticmethod
    def of(fields: Any, context: Context, context_digest: bytes) -> Advert:
        """Parse an advert and check its fields, terms, keys and signature.

        The signature is checked with the advert's own identity key, so the caller must check who owns that key.

        Args:
            fields: The untrusted JSON value.
            context: The terms of the attempt.
            context_digest: `context.digest()`, which the client must have signed.

        Raises:
            BadRequest: The advert is malformed.
            PrivacyRefusal: Its client is not in the cohort, it is for other terms, a key is not canonical or is used
                twice, or the signature is invalid.
        """
        fields = parse_object(fields, "an advert")
        if fields.keys() != Advert.KEYS | {"kind"} or fields["kind"] != "advert":
            raise BadRequest("an advert has other keys")
        client = parse_text(fields["client"], "client")
        keys = {name: parse_bytes(fields[name], KEY_BYTES, name) for name in ("identity", "channel", "mask")}

        if client not in context.cohort:
            raise refusal("not_in_cohort", f"{client[:80]!r} is not in the cohort")
        if parse_digest(fields["context"], "context") != context_digest:
            raise refusal("wrong_context", f"{client} made its keys for other terms or another round", clients=[client])
        # An X25519 key is canonical if its number is below the curve's prime, so that it has only one encoding.
        check_canonical(keys["channel"], client)
        check_canonical(keys["mask"], client)
        if len(set(keys.values())) != len(keys):
            raise refusal("duplicate_key", f"{client} uses one key for two purposes", clients=[client])
        check_signature(fields, keys["identity"], client)
        return Advert(client=client, fields=fields, **keys)


@dataclass(frozen=True, kw_only=True, slots=True)
class Shares:
    """The message in which a client, the dealer, distributes shares of its self-mask secret and of its mask seed.

    Attributes:
        client: The dealer's id.
        sealed: Both shares, encrypted, for each neighbour.
        commitments: The commitments to both shares, for each holder including the dealer.
        secret: The commitment to the self-mask secret, not the secret itself.
        deal: The digest of all these commitments, see `deal_digest`.
        fields: The message as it was signed, with the signature.
    """

    client: str
    sealed: Mapping[str, bytes]
    commitments: Mapping[str, tuple[bytes, bytes]]
    secret: bytes
    deal: bytes
    fields: dict[str, Any]

    KEYS = frozenset({"client", "session", "sealed", "commitments", "secret", "signature"})


def load_shares(body: Any, members: int) -> Shares:
    """Parse a client's shares. The caller checks session, holders and signature."""
    if not isinstance(body, str):
        raise BadRequest("shares: the body must be ASCII text")
    return _load_shares(body, members)


@lru_cache(maxsize=1024)  # the coordinator parses the same text on arrival, for the inboxes and for each reveal
def _load_shares(body: str, members: int) -> Shares:
    """Parse a body of the kind "shares" and compute the digest of its commitments; raise BadRequest if malformed."""
    fields = load(body, "shares", Shares.KEYS, members=members)
    commitments: dict[str, tuple[bytes, bytes]] = {}
    for holder, pair in parse_object(fields["commitments"], "commitments").items():
        commitments[holder] = commitment_pair(pair)
    sealed = {
        u: parse_bytes(ciphertext, SEALED_BYTES, "sealed")
        for u, ciphertext in parse_object(fields["sealed"], "sealed").items()
    }
    return Shares(
        client=parse_text(fields["client"], "client"),
        sealed=sealed,
        commitments=commitments,
        secret=parse_bytes(fields["secret"], KEY_BYTES, "secret"),
        deal=deal_digest(fields["commitments"], fields["secret"]),
        fields=fields,
    )


def commitment_pair(value: Any) -> tuple[bytes, bytes]:
    """Parse the commitments to one holder's shares: of the self-mask secret, then of the mask key's seed."""
    if not isinstance(value, list) or len(value) != 2:
        raise BadRequest("commitments come in pairs")
    return parse_bytes(value[0], KEY_BYTES, "commitment"), parse_bytes(value[1], KEY_BYTES, "commitment")


def deal_digest(commitments: Mapping[str, Any], secret: str) -> bytes:
    """Return the 32-byte digest of all commitments of a dealer: to its shares, and to its self-mask secret."""
    return _hash_fields({"kind": "deal", "commitments": commitments, "secret": secret})


def session_digest(context_digest: bytes, adverts: Mapping[str, Advert]) -> bytes:
    """Return the session: the 32-byte digest of the terms and of the keys and signatures of all participants."""
    rows = [adverts[u].fields for u in sorted(adverts)]
    return _hash_fields({"kind": "session", "context": context_digest.hex(), "adverts": rows})


def shared_digest(session: bytes, deals: Mapping[str, bytes]) -> bytes:
    """Return the 32-byte digest of U2: who distributed shares, and which. Every mask depends on it."""
    rows = [[u, deals[u].hex()] for u in sorted(deals)]
    return _hash_fields({"kind": "shared", "session": session.hex(), "deals": rows})


def _hash_fields(fields: Mapping[str, Any]) -> bytes:
    return hashlib.sha256(_DOMAIN + canonical_json(fields)).digest()


def check_distinct(adverts: Mapping[str, Advert]) -> None:
    """Raise PrivacyRefusal if any key occurs twice in a roster."""
    owners: dict[bytes, str] = {}
    for u in sorted(adverts):
        for key in (adverts[u].identity, adverts[u].channel, adverts[u].mask):
            if key in owners:
                raise refusal("duplicate_key", f"{owners[key]} and {u} use the same key", clients=[owners[key], u])
            owners[key] = u


@dataclass(frozen=True, kw_only=True, slots=True)
class Survivors:
    """The list of clients whose updates are summed, in one session after one exchange of shares.

    Attributes:
        session: The `session_digest`.
        shared: The `shared_digest`.
        clients: U3, sorted.
        digest: The digest of the whole message, which the clients sign.
    """

    session: bytes
    shared: bytes
    clients: tuple[str, ...]
    digest: bytes

    KEYS = frozenset({"session", "shared", "survivors"})


def load_survivors(body: str, members: int) -> Survivors:
    """Parse a list of survivors of a cohort with `members` clients. The caller checks its content."""
    fields = load(body, "survivors", Survivors.KEYS, members=members)
    return Survivors(
        session=parse_digest(fields["session"], "session"),
        shared=parse_digest(fields["shared"], "shared"),
        clients=parse_ids(fields["survivors"], "survivors"),
        digest=hashlib.sha256(_DOMAIN + body.encode()).digest(),
    )


def agreement(client: str, survivors: Survivors) -> dict[str, str]:
    """Return the statement that a client signs once: that it received this list in this session."""
    return {"client": client, "session": survivors.session.hex(), "survivors": survivors.digest.hex()}


AGREE_KEYS = frozenset({"client", "session", "survivors", "signature"})
REVEAL_KEYS = frozenset({"client", "session", "self", "mask", "signature"})
ROSTER_KEYS = frozenset({"context", "adverts"})
INBOX_KEYS = frozenset({"client", "session", "deals", "sealed", "commitments"})
SIGNATURES_KEYS = frozenset({"session", "survivors", "signatures"})


class RevealedShares(NamedTuple):
    """The shares that one client reveals, by dealer: of survivors' secrets and of dropped clients' seeds."""

    secrets: dict[str, bytes]
    seeds: dict[str, bytes]


def load_reveal(fields: Mapping[str, Any]) -> RevealedShares:
    """Parse the shares in a reveal. The caller checks whose they are."""
    return RevealedShares(secrets=_parse_shares(fields, "self"), seeds=_parse_shares(fields, "mask"))


def _parse_shares(fields: Mapping[str, Any], key: str) -> dict[str, bytes]:
    """Return the shares under one key of a reveal, by dealer; raise BadRequest unless each is a field element."""
    encoded = parse_object(fields[key], key)
    shares = {dealer: parse_bytes(share, SHARE_BYTES, "share") for dealer, share in encoded.items()}
    try:
        for share in shares.values():
            parse_share(share)
    except ValueError as error:
        raise BadRequest(str(error)) from None
    return shares
