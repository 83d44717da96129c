"""Lets one site, the judge, learn which of some values are the same at all sites. Nobody learns a value or its hash.

A plain hash would not do. A bias that starts at a site's share of ill patients has few possible values, and the
coordinator could hash them all. So each pair of sites derives a key from their identity keys, and for each value:

    a site's share    the XOR of HMAC(pair's key, value) over its pairs; the judge's also has a pad that only it knows
    the result        the XOR of all shares

If the values are equal, each HMAC occurs twice, and the result is the pad. Otherwise it is random. To fake a result,
the coordinator needs the judge's HMAC with each site that has another value, and so that site's help. Together with the
judge, it can test guesses at a value that all other sites have in common.
"""

import hmac
from collections.abc import Iterable, Mapping, Sequence
from functools import reduce
from operator import xor

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from murmur.protocol.encoding import b64, canonical_json

from .pair_secrets import pair_secret

VALUES = 1024  # in every test, so that a share's size says nothing
TAG_BYTES = 16
SHARE_BYTES = VALUES * TAG_BYTES


class EqualityTest:
    """One site's part of a test."""

    def __init__(self, key: Ed25519PrivateKey, me: str, keys: Mapping[str, bytes], judge: str, subject: str) -> None:
        """Bind the test to its sites' checked `keys`, and to a `subject` that no other test has."""
        self._key = key
        self._peers = {name: public for name, public in keys.items() if name != me}
        self._me = me
        self._is_judge = me == judge
        named_keys = {name: b64(public) for name, public in keys.items()}
        self._terms = canonical_json(["murmur equality 1", subject, judge, named_keys])

    def share(self, values: Sequence[bytes]) -> bytes:
        """Return what this site sends for up to `VALUES` values. Raises PrivacyRefusal for an invalid key."""
        # The names are part of a pair's key. Otherwise, an invented site with a real one's key would cancel that one.
        tags = [
            self._tags(pair_secret(self._key, name, public), sorted([self._me, name]), values)
            for name, public in self._peers.items()
        ]
        if self._is_judge:
            tags.append(self._pad(values))
        return combine(tags)

    def verdict(self, values: Sequence[bytes], result: bytes) -> list[bool]:
        """Return for each of the judge's values whether all sites have it."""
        pad = self._pad(values)
        tags = (slice(place * TAG_BYTES, (place + 1) * TAG_BYTES) for place in range(len(values)))
        return [hmac.compare_digest(pad[tag], result[tag]) for tag in tags]

    def _pad(self, values: Sequence[bytes]) -> bytes:
        return self._tags(self._key.private_bytes_raw(), [self._me], values)

    def _tags(self, secret: bytes, owners: list[str], values: Sequence[bytes]) -> bytes:
        key = hmac.digest(secret, self._terms + canonical_json(owners), "sha256")
        padded = [*values, *[b""] * (VALUES - len(values))]
        messages = (place.to_bytes(2) + value for place, value in enumerate(padded))
        return b"".join(hmac.digest(key, message, "sha256")[:TAG_BYTES] for message in messages)


def combine(shares: Iterable[bytes]) -> bytes:
    """Return the result of a test from the shares of all its sites."""
    return reduce(xor, map(int.from_bytes, shares), 0).to_bytes(SHARE_BYTES)
