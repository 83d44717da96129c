"""An authenticator app."""

import base64
import hmac


def code_at(secret: str, now: float) -> str:
    """RFC 4226, section 5.3, independent of the library."""
    mac = hmac.digest(base64.b32decode(secret.replace(" ", "")), int(now // 30).to_bytes(8, "big"), "sha1")
    return f"{(int.from_bytes(mac[mac[-1] & 15 :][:4], 'big') & 0x7FFFFFFF) % 10**6:06}"
