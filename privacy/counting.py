"""Adds one number from each site, so that the coordinator learns only the total.

Each pair of sites derives a mask from their identity keys. One of the two adds it, and the other subtracts it, modulo
2^64. Nobody can remove a mask, so the total needs every site's share: if one is missing, the others say nothing.
"""

import hmac
from collections.abc import Iterable, Mapping

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from murmur.protocol.encoding import b64, canonical_json

from .pair_secrets import pair_secret

SHARE_BYTES = 8
MODULUS = 1 << (8 * SHARE_BYTES)


def share_of(number: int, key: Ed25519PrivateKey, me: str, keys: Mapping[str, bytes], subject: str) -> int:
    """Return what a site sends for its number. Two numbers under the same `subject` would show their difference.

    Args:
        keys: The checked identity keys of all sites in the sum.

    Raises:
        PrivacyRefusal: A key is invalid.
    """
    terms = ["murmur count 1", subject, {name: b64(public) for name, public in keys.items()}]
    share = number
    for name, public in keys.items():
        if name == me:
            continue
        # The names are part of a mask. Otherwise, an invented site with a real one's key would cancel that one.
        message = canonical_json([terms, sorted([me, name])])
        mask = int.from_bytes(hmac.digest(pair_secret(key, name, public), message, "sha256")[:SHARE_BYTES])
        share += mask if me < name else -mask
    return share % MODULUS


def total_of(shares: Iterable[int]) -> int:
    return sum(shares) % MODULUS
