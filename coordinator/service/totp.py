"""Codes of authenticator apps (RFC 6238: SHA-1, six digits, 30 seconds), and recovery codes."""

from __future__ import annotations

import base64
import hmac
import secrets

from cryptography.hazmat.primitives.hashes import SHA1
from cryptography.hazmat.primitives.twofactor.totp import TOTP

STEP_S = 30
RECOVERY_CODES = 10


def secret_for(session_token: str) -> str:
    """The key, in base32, that a session may set up. It stays the same when the page is reloaded."""
    return base64.b32encode(hmac.digest(session_token.encode(), b"totp", "sha256")[:20]).decode()


def uri(secret: str, name: str, issuer: str) -> str:
    """What the QR code contains."""
    return _totp(secret).get_provisioning_uri(name, issuer)


def step_of(secret: str, code: str, now: float) -> int | None:
    """The time step whose code this is: the current one or a neighbor, for slow typing and clocks that differ."""
    totp = _totp(secret)
    current = int(now // STEP_S)
    steps = (current + 1, current, current - 1)
    return next((s for s in steps if hmac.compare_digest(totp.generate(s * STEP_S), plain(code).encode())), None)


def recovery_codes() -> list[str]:
    """Each has 80 random bits, so a plain hash protects it."""
    return [secrets.token_bytes(10).hex("-", 2) for _ in range(RECOVERY_CODES)]


def plain(code: str) -> str:
    """A code without the spaces and dashes that make it readable."""
    return "".join(code.split()).replace("-", "").lower()


def _totp(secret: str) -> TOTP:
    return TOTP(base64.b32decode(secret), 6, SHA1(), STEP_S)
