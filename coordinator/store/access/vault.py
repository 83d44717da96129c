"""Encryption of the secrets that the coordinator must read again, with keys that are not in the database."""

import base64
import hmac
from collections.abc import Sequence
from contextlib import suppress

from cryptography.fernet import Fernet, InvalidToken

from murmur.protocol.errors import Unavailable
from murmur.protocol.reasons import Why

ENCRYPTED_PREFIX = "fernet:"  # the prefix of encrypted secrets


class Vault:
    """The first key encrypts, and any of them decrypts. Without a key, secrets are stored as they are."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        self._keys = [_derive_fernet(key) for key in keys]

    def encrypt(self, secret: str) -> str:
        if not self._keys:
            return secret
        return ENCRYPTED_PREFIX + self._keys[0].encrypt(secret.encode()).decode()

    def decrypt(self, stored: str) -> str:
        """Return a stored secret as plain text. Raises Unavailable if it was encrypted with another key."""
        if not stored.startswith(ENCRYPTED_PREFIX):
            return stored
        for key in self._keys:
            with suppress(InvalidToken):
                return key.decrypt(stored.removeprefix(ENCRYPTED_PREFIX)).decode()
        raise Unavailable(Why.OTHER_SECRET_KEY())

    def can_decrypt(self, stored: str) -> bool:
        with suppress(Unavailable):
            self.decrypt(stored)
            return True
        return False


def _derive_fernet(key: bytes) -> Fernet:
    """Return a cipher whose key is derived from `key` with HMAC-SHA256, for this purpose alone."""
    derived_key = hmac.digest(key, b"murmur secrets", "sha256")
    return Fernet(base64.urlsafe_b64encode(derived_key))
