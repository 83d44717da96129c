"""The record of a committed round, as canonical JSON that anyone can verify without the coordinator.

A manifest contains what was public in its round: terms, keys, signatures, digests. It never contains a secret, a share,
a reveal, or data of a single client in a masked round. Each has the SHA-256 of the previous manifest and of the model
that the round started from. So once the next round is known, no round can be changed, removed or inserted.
`verification` checks manifests.

    D = elements of the ring vector, A = elements of the auxiliary block
"""

import hashlib
import json
from collections.abc import Mapping
from typing import Annotated, Literal

from pydantic import Field, JsonValue, ValidationError

from murmur.protocol.encoding import canonical_json, parse_json
from murmur.protocol.errors import BadRequest
from murmur.protocol.messages import Digest, Kind, Message, Ref, Total
from murmur.protocol.recipes.base import Name
from murmur.protocol.wire import ring_dtype

from . import bodies
from .context import Context
from .masks import CHUNK, Array

FORMAT = "murmur manifest 1"
LIMIT_BYTES = 64 << 20  # of one manifest; a masked sum takes half a kilobyte per client
Round = Annotated[int, Field(ge=1)]
Signature = Annotated[str, Field(max_length=88)]


class MaskedSum(Message):
    """One masked sum, with everything its clients signed."""

    terms: dict[str, JsonValue] = Field(description="Context.terms(): what every key and every mask is bound to")
    context: Digest = Field(description="SHA-256 of the terms' canonical JSON; every advert is signed over it")
    adverts: tuple[dict[str, str], ...] = Field(description="the roster: each client's keys as it signed them, by id")
    session: Digest = Field(description="of terms and adverts: bodies.session_digest")
    deals: dict[Name, Digest] = Field(description="who dealt shares, with the digest of all that each committed to")
    shared: Digest = Field(description="of session and deals: bodies.shared_digest; every mask depends on it")
    survivors: tuple[Name, ...] = Field(description="whose updates are in the sum, sorted")
    agrees: dict[Name, Signature] = Field(description="Ed25519 signatures on this very list of survivors, by signer")
    sum_sha256: Digest | None = Field(
        description="of the unmasked sum: see `sum_digest`; null under central differential privacy"
    )


class PlainUpdate(Message):
    """One update of a plain round. There is no proof for it, only the coordinator's statement."""

    client: Name
    sha256: Digest | None = Field(description="null under differential privacy: a hash would confirm a guess")
    weight: float = Field(ge=0)


class Server(Message):
    """The server's step: the recipe's strategy, and the optimizer's state before and after."""

    strategy: dict[str, JsonValue]
    optimizer_before: Digest | None
    optimizer_after: Digest | None


class Manifest(Message):
    """One committed round. `sums` is empty in a plain round, `updates` in a masked one."""

    format: Literal["murmur manifest 1"] = FORMAT
    run: Ref
    round: Round
    attempt: Round
    kind: Kind
    task: Name
    previous: Digest | None = Field(description="SHA-256 of the manifest of the round before; null in the first")
    base: Digest = Field(description="SHA-256 of the version that the round started from")
    version: Digest | None = Field(description="SHA-256 of the version that it made; null after an evaluation")
    settings: dict[str, JsonValue] = Field(description="what was computed: Assignment.settings()")
    server: Server
    cohort: tuple[Name, ...] = Field(description="everyone who was asked, sorted")
    sums: tuple[MaskedSum, ...] = ()
    updates: tuple[PlainUpdate, ...] = ()
    metrics: dict[str, dict[Name, Total]] = Field(description="by number of the version, over all clients together")
    dp: JsonValue = Field(default=None, description="the event that differential privacy accounts for this round")

    @property
    def contributors(self) -> tuple[str, ...]:
        """Clients whose updates are in it, sorted."""
        masked = [name for record in self.sums for name in record.survivors]
        return tuple(sorted(masked or [update.client for update in self.updates]))

    def text(self) -> str:
        """Return the manifest in canonical form: one line of ASCII, whose SHA-256 is in the next manifest."""
        return canonical_json(self.model_dump(mode="json")).decode()


def digest_of(text: str) -> str:
    """Return the SHA-256 by which a manifest is named."""
    return hashlib.sha256(text.encode()).hexdigest()


def read(text: str) -> Manifest:
    """Parse a manifest; raise BadRequest unless it is valid JSON for `Manifest`, in canonical form.

    Its signatures and hashes are not checked: see `verification`.
    """
    fields = parse_json(text.encode(), limit_bytes=LIMIT_BYTES)
    try:
        manifest = Manifest.model_validate(fields)
        if canonical_json(fields).decode() != text:
            raise BadRequest("it is not canonical JSON, which its hash requires")
    except RecursionError:
        raise BadRequest("it is nested too deep") from None
    except ValidationError as error:
        first_error = error.errors()[0]
        location = ".".join(map(str, first_error["loc"]))
        raise BadRequest(f"{location}: {first_error['msg']}") from None
    return manifest


def masked_sum(
    context: Context,
    *,
    adverts: Mapping[str, str],
    shares: Mapping[str, str],
    survivors: str,
    agrees: Mapping[str, str],
    unmasked: tuple[Array, Array] | None,
) -> MaskedSum:
    """Build the manifest's record of a masked sum from the stored messages. It includes no shares.

    Args:
        context: The terms of the attempt.
        adverts: Each client's signed public keys.
        shares: Each dealer's "shares" message, of which only the digest of the commitments is recorded.
        survivors: The message that lists the clients in the sum.
        agrees: Each signer's signature on that list.
        unmasked: The sum's ring vector and auxiliary block. None if noise is added later, because a hash of the sum
            without noise could confirm a guess.
    """
    members = len(context.cohort)
    survivor_list = bodies.load_survivors(survivors, members)
    agreements = {u: bodies.load(agrees[u], "agree", bodies.AGREE_KEYS, members=members) for u in sorted(agrees)}
    roster = [bodies.load(adverts[u], "advert", bodies.Advert.KEYS, members=members) for u in sorted(adverts)]
    return MaskedSum(
        terms=json.loads(canonical_json(context.terms())),
        context=context.digest().hex(),
        adverts=tuple(roster),
        session=survivor_list.session.hex(),
        deals={u: bodies.load_shares(shares[u], members).deal.hex() for u in sorted(shares)},
        shared=survivor_list.shared.hex(),
        survivors=survivor_list.clients,
        agrees={u: fields["signature"] for u, fields in agreements.items()},
        sum_sha256=sum_digest(*unmasked, context.ring_bits) if unmasked else None,
    )


def sum_digest(ring_sum: Array, aux_sum: Array, ring_bits: int = 32) -> str:
    """Return the SHA-256 of an unmasked sum: the (A,) auxiliary block as uint64, then the (D,) ring vector.

    Both are little-endian, and the block comes first. The ring's words have the type `ring_dtype`, and their bits above
    the ring's are hashed as 0.
    """
    digest = SumDigest(aux_sum, ring_bits)
    digest.add(ring_sum)
    return digest.hex()


class SumDigest:
    """`sum_digest` of a ring vector that arrives in pieces."""

    def __init__(self, aux_sum: Array, ring_bits: int) -> None:
        self._hash = hashlib.sha256(aux_sum.astype("<u8", copy=False).data)
        self._bits = ring_bits

    def add(self, ring_sum: Array) -> None:
        """Hash the next piece of the ring vector."""
        words = ring_sum.astype(ring_dtype(self._bits), copy=False)
        ring_mask = words.dtype.type((1 << self._bits) - 1)
        for first in range(0, len(words), CHUNK):
            self._hash.update((words[first : first + CHUNK] & ring_mask).data)

    def hex(self) -> str:
        return self._hash.hexdigest()
