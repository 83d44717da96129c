"""Codes of authenticator apps (RFC 6238: SHA-1, six digits, 30 seconds), and recovery codes."""

import base64
import hmac
import secrets
import unicodedata

from cryptography.hazmat.primitives.hashes import SHA1
from cryptography.hazmat.primitives.twofactor.totp import TOTP

STEP_S = 30
RECOVERY_CODES = 10


def secret_for(session_token: str) -> str:
    """Return the key, in base32, with which a session may set up an app. It stays the same when the page reloads."""
    key = hmac.digest(session_token.encode(), b"totp", "sha256")[:20]
    return base64.b32encode(key).decode()


def uri(secret: str, name: str, issuer: str) -> str:
    """Return the URI that the QR code contains."""
    return _totp(secret).get_provisioning_uri(name, issuer)


def step_of(secret: str, code: str, now: float) -> int | None:
    """Return the time step that has this code, or None if the code is wrong.

    The steps before and after the current one are accepted too, for slow typing and clocks that differ.
    """
    totp = _totp(secret)
    current = int(now // STEP_S)
    for step in (current + 1, current, current - 1):
        if hmac.compare_digest(totp.generate(step * STEP_S), normalize_code(code).encode()):
            return step
    return None


def recovery_codes() -> list[str]:
    """Return new recovery codes. Each has 80 random bits, so a plain hash protects it."""
    return [secrets.token_bytes(10).hex("-", 2) for _ in range(RECOVERY_CODES)]


def normalize_code(code: str) -> str:
    """Return only a code's letters and digits, in lowercase. Full-width ones and other scripts' digits become ASCII."""
    characters = filter(str.isalnum, unicodedata.normalize("NFKC", code).lower())
    return "".join(str(unicodedata.decimal(character, character)) for character in characters)


def _totp(secret: str) -> TOTP:
    return TOTP(base64.b32decode(secret), 6, SHA1(), STEP_S)
