"""Reads the coordinator's responses: each becomes a message or an error."""

import email.utils
from contextlib import suppress
from typing import Any

import httpx
from pydantic import BaseModel, ValidationError

from murmur.protocol.encoding import parse_json
from murmur.protocol.errors import (
    BadRequest,
    InternalError,
    MurmurError,
    NotAuthenticated,
    PeerError,
    StorageDenied,
    TooLarge,
    Unavailable,
    from_problem,
)
from murmur.protocol.signatures import MAX_AGE_S
from murmur.protocol.version import PROTOCOL_HEADER, PROTOCOL_VERSION, mismatch, parse_version

OTHER_PROTOCOL = "protocol"  # the step at which a request fails if the coordinator has another protocol version
ANSWER_BYTES = 16 << 20  # a roster with 10,000 clients has 4 MB
SMALL_BYTES = 16 << 10  # no proxy has a lower limit, so a 413 to a smaller request has another, perhaps temporary cause
TRY_LATER = frozenset({429, 502, 503, 504, 507})  # 507: disk full, until someone frees space


def parse_answer[M: BaseModel](response: httpx.Response, kind: type[M]) -> M:
    """Parse a response; raises PeerError if it is not the expected message or too long."""
    try:
        return kind.model_validate(parse_json(_read_body(response), limit_bytes=ANSWER_BYTES))
    except (BadRequest, ValidationError) as error:
        raise PeerError(f"the coordinator's answer is not a valid {kind.__name__}: {error}") from None


def raise_for_response(response: httpx.Response, *, now: float, is_inspected: bool) -> None:
    """Return if the response is a success from a coordinator with this agent's protocol version.

    Args:
        response: Its body has not been read.
        now: This machine's time, which may explain a refused signature.
        is_inspected: Whether a proxy inspects TLS.

    Raises:
        TooLarge: A proxy refuses a request of this size.
        Unavailable: The response lacks the protocol's header, so it probably comes from a proxy.
        MurmurError: Whichever error the coordinator has sent.
    """
    version = response.headers.get(PROTOCOL_HEADER)
    if version is None:
        status = response.status_code
        sent_bytes = int(response.request.headers.get("Content-Length", 0))
        if status == 413 and sent_bytes > SMALL_BYTES:
            message = f"a proxy refuses requests of {sent_bytes:,} bytes: raise its limit"
            # The message has nothing of the site's data, so the agent may report it in full.
            raise TooLarge(message, gateway=status).without_data()
        hint = "is a proxy in between?"
        if is_inspected:
            hint = "the coordinator is down, or the proxy that inspects TLS doesn't trust its certificate"
        raise Unavailable(f"an answer {status} that is not a coordinator's: {hint}", gateway=status)

    if version != str(PROTOCOL_VERSION):
        error = mismatch(coordinator=parse_version(version), peer=PROTOCOL_VERSION, peer_name="this agent")
        raise Unavailable(error.detail, step=OTHER_PROTOCOL)  # work is kept until an upgrade, as in an outage
    if response.is_success:
        return

    error = _error_of(response)
    if isinstance(error, NotAuthenticated) and (hint := _clock_hint(response, now)):
        raise NotAuthenticated(hint, wrong_clock=True)
    if isinstance(error, Unavailable):
        error.facts["retry_after_s"] = _retry_after_s(response)
    raise error


def _clock_hint(response: httpx.Response, now: float) -> str:
    """Return advice for a refused signature if this machine's clock is far off, and otherwise "".

    Signatures are valid for five minutes, so a wrong clock is the usual cause.
    """
    try:
        coordinator_time = email.utils.parsedate_to_datetime(response.headers.get("Date", "")).timestamp()
    except ValueError:
        return ""

    ahead_s = now - coordinator_time
    if abs(ahead_s) < MAX_AGE_S / 2:
        return ""
    side = "ahead of" if ahead_s > 0 else "behind"
    return (
        f"not authenticated: this machine's clock is {abs(ahead_s):.0f} s {side} the coordinator's: set it with "
        "`sudo timedatectl set-ntp true`"
    )


def _error_of(response: httpx.Response) -> MurmurError:
    """Return the error that an unsuccessful response stands for, from its problem document or else its status."""
    status = response.status_code
    problem: Any = None
    with suppress(PeerError, httpx.TransportError):  # without a problem document, the status is sufficient
        problem = parse_json(_read_body(response))
    if isinstance(problem, dict) and "code" in problem:
        error = from_problem({**problem, "status": status})
        if status in TRY_LATER and isinstance(error, InternalError | StorageDenied):
            return Unavailable(error.detail)  # its status tells whether to retry
        return error

    if status in TRY_LATER:
        return Unavailable(f"the coordinator answered {status}", gateway=status)
    return from_problem({"status": status, "detail": f"the coordinator answered {status}"})


def _retry_after_s(response: httpx.Response) -> float:
    text = response.headers.get("Retry-After", "0")
    return min(300.0, float(text)) if text.isascii() and text.isdigit() else 0.0


def _read_body(response: httpx.Response) -> bytes:
    body = bytearray()
    for chunk in response.iter_raw():
        body += chunk
        if len(body) > ANSWER_BYTES:
            raise PeerError(f"an answer of more than {ANSWER_BYTES} bytes to {response.request.url.path}")
    return bytes(body)
