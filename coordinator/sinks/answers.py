"""Interprets the HTTP status of a tracking server."""

import math
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

import httpx

from murmur.protocol.errors import BadRequest, Unavailable
from murmur.protocol.system.delivery import PERMANENT_ERRORS

MAX_QUOTED_CHARACTERS = 200  # of a response, in an error message
MAX_RETRY_AFTER_S = 86_400.0


def check(response: httpx.Response, server_name: str) -> None:
    """Raise an error unless the response is a success.

    Raises:
        BadRequest: The server will never accept this request.
        Unavailable: The server may accept it later. `retry_after_s` is the wait that the server asks for, and is
            infinite after 410 Gone.
    """
    if response.is_success:
        return

    message = f"{server_name} answered {response.status_code}"
    if response.text and "html" not in response.headers.get("content-type", ""):
        message += f": {response.text[:MAX_QUOTED_CHARACTERS]}"

    if response.status_code in PERMANENT_ERRORS:
        raise BadRequest(message)
    if response.status_code == 410:
        raise Unavailable(f"{message}. The coordinator retries at its next start", retry_after_s=math.inf)
    raise Unavailable(message, retry_after_s=_parse_retry_after(response.headers.get("retry-after", "")))


def _parse_retry_after(header: str) -> float:
    """Return the seconds to wait from a Retry-After header, which has a number or a date; 0 if it has neither."""
    try:
        if header.isdecimal():
            wait_s = float(header)
        else:
            retry_at = parsedate_to_datetime(header)
            wait_s = (retry_at - datetime.now(UTC)).total_seconds()
    except TypeError, ValueError:
        return 0.0
    return min(max(wait_s, 0.0), MAX_RETRY_AFTER_S)
