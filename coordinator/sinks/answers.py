"""Interprets the HTTP status of a tracking server."""

from __future__ import annotations

import math
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

import httpx

from murmur.protocol.errors import BadRequest, Unavailable
from murmur.protocol.system.delivery import NEVER

SHOWN = 200  # maximum characters of a response in messages
LONGEST_S = 86_400.0


def check(response: httpx.Response, who: str) -> None:
    """Raise BadRequest if the server will never accept the request, and Unavailable if it may accept it later.

    Unavailable says `retry_after_s` if the server does; after 410, Gone, that is infinite.
    """
    if response.is_success:
        return
    readable = response.text and "html" not in response.headers.get("content-type", "")
    said = f"{who} answered {response.status_code}" + (f": {response.text[:SHOWN]}" if readable else "")
    if response.status_code in NEVER:
        raise BadRequest(said)
    if response.status_code == 410:
        raise Unavailable(f"{said}. The coordinator retries at its next start", retry_after_s=math.inf)
    raise Unavailable(said, retry_after_s=_wait_s(response.headers.get("retry-after", "")))


def _wait_s(text: str) -> float:
    """Seconds in a Retry-After header, which has a number or a date; 0 if missing."""
    try:
        wait_s = float(text) if text.isdecimal() else (parsedate_to_datetime(text) - datetime.now(UTC)).total_seconds()
    except (TypeError, ValueError):
        return 0.0
    return min(max(wait_s, 0.0), LONGEST_S)
