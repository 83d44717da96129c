"""The secret that two sites derive from their identity keys, without any message.

The Ed25519 keys serve for X25519 too, as in Thormarker 2021, "On using the same key pair for Ed25519 and an X25519
based KEM".
"""

import hashlib

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from murmur.protocol.errors import PrivacyRefusal

_PRIME = 2**255 - 19


def pair_secret(key: Ed25519PrivateKey, name: str, identity: bytes) -> bytes:
    """Return the secret of this site and another, whose key is mapped to the Montgomery curve as in RFC 7748.

    Raises:
        PrivacyRefusal: The other site's key is invalid.
    """
    own_key = X25519PrivateKey.from_private_bytes(hashlib.sha512(key.private_bytes_raw()).digest()[:32])
    y = int.from_bytes(identity, "little") % 2**255
    try:
        u = (1 + y) * pow(1 - y, -1, _PRIME) % _PRIME
        return own_key.exchange(X25519PublicKey.from_public_bytes(u.to_bytes(32, "little")))
    except ValueError:  # a point of small order, whose secret everybody knows
        raise PrivacyRefusal("untrusted", f"the key of {name} is not valid") from None
