"""Keys of a masked round: their derivation, and the encryption of shares between two clients.

Every key is the HKDF-SHA256 of a secret, with a digest as salt and a label that names its use and its parties. So no
key is used for two purposes, two rounds or two directions.
Sources: RFC 7748 (X25519), RFC 5869 (HKDF), RFC 8439 (AEAD).
"""

import hashlib
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from murmur.protocol.encoding import canonical_json
from murmur.protocol.refusals import refusal

from .shamir import PRIME, SHARE_BYTES

KEY_BYTES = 32
SEALED_BYTES = 2 * SHARE_BYTES + 16  # two shares and the tag
_NONCE = bytes(12)  # constant, because each key encrypts only one message
_PROBE_KEY = X25519PrivateKey.from_private_bytes(hashlib.sha256(b"any key shows a point of low order").digest())


class MaskKeys(NamedTuple):
    """The AES-256 keys of one mask: for the ring vector and for the 64-bit auxiliary block."""

    ring: bytes
    aux: bytes


MaskWithSign = tuple[MaskKeys, bool]
"""A mask, with True to add it or False to subtract it."""


def hkdf(secret: bytes, *, salt: bytes, info: bytes, length: int = KEY_BYTES) -> bytes:
    """Derive `length` bytes from a secret with HKDF-SHA256."""
    return HKDF(algorithm=hashes.SHA256(), length=length, salt=salt, info=info).derive(secret)


def _label(use: str, *parts: str) -> bytes:
    return canonical_json(["murmur secure aggregation 1", use, *parts])


def mask_private(seed: bytes, *, context: bytes, client: str) -> X25519PrivateKey:
    """Derive a client's private mask key from a seed. It is the seed that is secret-shared among the clients."""
    key_bytes = hkdf(seed, salt=context, info=_label("mask private key", client))
    return X25519PrivateKey.from_private_bytes(key_bytes)


def public_bytes(private: X25519PrivateKey) -> bytes:
    return private.public_key().public_bytes_raw()


def check_canonical(key: bytes, owner: str) -> None:
    """Raise PrivacyRefusal for a public key that is not in canonical form."""
    if int.from_bytes(key, "little") >= PRIME:
        raise refusal("bad_key", f"{owner} sent a key that is no usable public key", clients=[owner])


def check_public(key: bytes, owner: str) -> None:
    """Raise PrivacyRefusal for a public key with which an exchange would not be secret; `exchange` checks it, too."""
    exchange(_PROBE_KEY, key, owner)


def exchange(private_key: X25519PrivateKey, public_key: bytes, owner: str) -> bytes:
    """Return the X25519 secret of two keys; raise PrivacyRefusal, naming the owner, for a point of low order."""
    try:
        return private_key.exchange(X25519PublicKey.from_public_bytes(public_key))
    except ValueError:
        raise refusal("bad_key", f"{owner} sent a key that is no usable public key", clients=[owner]) from None


def pair_mask(secret: bytes, *, session: bytes, shared: bytes, first: str, second: str) -> MaskKeys:
    """Derive the mask of two clients from their X25519 secret. The first by id adds it, the other subtracts it."""
    low, high = sorted((first, second))
    return _derive_mask(secret, session, _label("pair mask", low, high, shared.hex()))


def self_mask(secret: bytes, *, session: bytes, shared: bytes, client: str) -> MaskKeys:
    """Derive a client's own mask, which it adds."""
    return _derive_mask(secret, session, _label("self mask", client, shared.hex()))


def _derive_mask(secret: bytes, session: bytes, info: bytes) -> MaskKeys:
    key_material = hkdf(secret, salt=session, info=info, length=2 * KEY_BYTES)
    return MaskKeys(ring=key_material[:KEY_BYTES], aux=key_material[KEY_BYTES:])


def seal(secret: bytes, plaintext: bytes, session: bytes, sender: str, receiver: str, deal: bytes) -> bytes:
    """Encrypt two shares for one receiver; `deal` (all of the sender's commitments) is authenticated with them."""
    key = hkdf(secret, salt=session, info=_label("shares", sender, receiver))
    associated_data = _label("shares", session.hex(), sender, receiver, deal.hex())
    return ChaCha20Poly1305(key).encrypt(_NONCE, plaintext, associated_data)


def unseal(secret: bytes, sealed: bytes, session: bytes, sender: str, receiver: str, deal: bytes) -> bytes:
    """Decrypt the result of `seal`; raise PrivacyRefusal if the ciphertext or any other argument differs."""
    key = hkdf(secret, salt=session, info=_label("shares", sender, receiver))
    associated_data = _label("shares", session.hex(), sender, receiver, deal.hex())
    try:
        return ChaCha20Poly1305(key).decrypt(_NONCE, sealed, associated_data)
    except InvalidTag:
        raise refusal("not_sealed", f"the shares from {sender} to {receiver} do not open", clients=[sender]) from None


def commit_secret(session: bytes, client: str, secret: bytes) -> bytes:
    """Commit to a self-mask secret. The commitment reveals nothing, because the secret is 31 random bytes."""
    return _labelled_hash(_label("commit secret", session.hex(), client), secret)


def commit_share(session: bytes, dealer: str, holder: str, secret_kind: str, share: bytes) -> bytes:
    """Commit to one share, to detect who reveals a wrong one. `secret_kind` is "self" or "mask"."""
    return _labelled_hash(_label("commit share", session.hex(), dealer, holder, secret_kind), share)


def _labelled_hash(label: bytes, data: bytes) -> bytes:
    return hashlib.sha256(len(label).to_bytes(8, "big") + label + data).digest()
