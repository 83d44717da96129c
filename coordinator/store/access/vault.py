"""Encrypts the secrets that the coordinator must read again, with keys that are not in the database."""

from __future__ import annotations

import base64
import hmac
from collections.abc import Sequence
from contextlib import suppress

from cryptography.fernet import Fernet, InvalidToken

from murmur.protocol.errors import Unavailable
from murmur.protocol.reasons import Why

MARK = "fernet:"


class Vault:
    """The first key encrypts, and any of them decrypts. Without a key, secrets are stored as they are."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        self._keys = [Fernet(base64.urlsafe_b64encode(hmac.digest(key, b"murmur secrets", "sha256"))) for key in keys]

    def encrypt(self, secret: str) -> str:
        return MARK + self._keys[0].encrypt(secret.encode()).decode() if self._keys else secret

    def decrypt(self, stored: str) -> str:
        """Raises Unavailable if it was encrypted with another key."""
        if not stored.startswith(MARK):
            return stored
        for key in self._keys:
            with suppress(InvalidToken):
                return key.decrypt(stored.removeprefix(MARK)).decode()
        raise Unavailable(Why.OTHER_SECRET_KEY())

    def can_decrypt(self, stored: str) -> bool:
        with suppress(Unavailable):
            self.decrypt(stored)
            return True
        return False
