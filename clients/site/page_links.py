"""Signed links that open the site's own page once."""

from __future__ import annotations

import hashlib
import hmac
import secrets
import time

LINK_S = 600


def signed_link(url: str, key: str) -> str:
    """A link to the page at `url` that is valid for `LINK_S` seconds."""
    text = f"{int(time.time()) + LINK_S}.{secrets.token_hex(8)}"
    return f"{url}/login?link={text}.{_mac(text, key)}"


def is_link(text: str, key: str, now: float) -> bool:
    """Whether a link was signed with this key and is not too old. The caller checks that it was not used before."""
    about, _, mac = text.rpartition(".")
    until = about.partition(".")[0]
    return hmac.compare_digest(mac.encode(), _mac(about, key).encode()) and until.isdecimal() and int(until) >= now


def _mac(text: str, key: str) -> str:
    return hmac.new(key.encode(), text.encode(), hashlib.sha256).hexdigest()
