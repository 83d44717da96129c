"""Signed links that open the site's own page once."""

import hashlib
import hmac
import secrets
import time

LINK_S = 600


def signed_link(url: str, key: str) -> str:
    """Return a link to the page at `url` that is valid for `LINK_S` seconds.

    Its query has the form "<expiry>.<nonce>.<HMAC-SHA256 of both>".
    """
    payload = f"{int(time.time()) + LINK_S}.{secrets.token_hex(8)}"
    return f"{url}/login?link={payload}.{_mac(payload, key)}"


def is_link(text: str, key: str, now: float) -> bool:
    """Return whether a link was signed with this key and has not expired. The caller checks that it is unused."""
    payload, _, mac = text.rpartition(".")
    expires_at = payload.partition(".")[0]
    is_authentic = hmac.compare_digest(mac.encode(), _mac(payload, key).encode())
    return is_authentic and expires_at.isdecimal() and int(expires_at) >= now


def _mac(text: str, key: str) -> str:
    return hmac.new(key.encode(), text.encode(), hashlib.sha256).hexdigest()
