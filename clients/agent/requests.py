"""Requests to the coordinator, with authentication and retries.

Repeating a request is safe, because the coordinator answers the second like the first. So failed requests are retried
with full jitter, and callers do not see lost connections. Each repetition gets a new signature, because a nonce is
valid only once.
"""

from __future__ import annotations

import email.utils
import logging
import math
import random
import secrets
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import httpx
from pydantic import BaseModel, ValidationError

from murmur.protocol import PROTOCOL_VERSION
from murmur.protocol.encoding import parse_json
from murmur.protocol.errors import (
    BadRequest,
    InternalError,
    MurmurError,
    NotApproved,
    NotAuthenticated,
    PeerError,
    ProtocolMismatch,
    TooLarge,
    Unavailable,
    from_problem,
)
from murmur.protocol.joining import route
from murmur.protocol.messages import FEATURES, KNOWS_HEADER, Assignment, Message, Token
from murmur.protocol.signatures import MAX_AGE_S, NONCE_BYTES, sign
from murmur.protocol.system.proxies import proxy_for, tls_hint

from ..identity import Identity
from .connection import Connections, make_transport

log = logging.getLogger(__name__)

HEADER = "Murmur-Protocol"
jitter = random.Random()  # a separate generator, because training in this process must not depend on it
BACKOFF_S = 0.5  # the first pause is random below this; the limit doubles each time
BACKOFF_MAX_S = 30.0
FAULTS = 5  # consecutive 500 responses before a request fails, because the coordinator has a bug
ANSWER_BYTES = 16 << 20  # a roster with 10,000 clients has 4 MB
SMALL_BYTES = 16 << 10  # no proxy has a lower limit, so a 413 to a smaller request has another, perhaps temporary cause
TRY_LATER = frozenset({429, 502, 503, 504, 507})  # 507: disk full, until someone frees space
CONNECTED_S = 15.0  # an attempt that has not failed by then has a connection
READ_S = 60.0  # long polls are answered within 25 s unless longer ones were requested

M = TypeVar("M", bound=BaseModel)
T = TypeVar("T")
Body = bytes | Callable[[], Iterator[bytes]]


def _timeout(read_s: float) -> httpx.Timeout:
    return httpx.Timeout(connect=10, read=read_s, write=60, pool=None)


def backoff_s(attempt: int, draw: float) -> float:
    """Full jitter (AWS Architecture Blog, 2015): the pause after an attempt, from 0; `draw` is uniform in [0, 1)."""
    return draw * min(BACKOFF_MAX_S, BACKOFF_S * 2.0 ** min(attempt, 16))


class Channel:
    """Requests to one coordinator as one client; thread-safe."""

    def __init__(
        self,
        url: str,
        *,
        name: str,
        identity: Identity,
        ca: Path | None = None,
        proxy: str = "",
        transport: httpx.BaseTransport | None = None,
        sleep: Callable[[float], object] | None = None,
        draw: Callable[[], float] = jitter.random,
        clock: Callable[[], float] = time.time,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        """ca: the only trusted CA; None for the machine's own. Arguments from transport on are for tests."""
        self._name = name
        self._identity = identity
        self.before_sending: Callable[[httpx.Request], None] = lambda request: None  # an exception prevents the request
        self._stopped = threading.Event()
        self._sleep = sleep or self._stopped.wait
        self._draw = draw
        self._clock = clock
        self._monotonic = monotonic
        self._instance = secrets.token_hex(8)  # identifies this process of the client
        self._token = ""
        self._token_lock = threading.Lock()
        self._trouble: tuple[MurmurError | None, float] = None, 0.0  # and until when it counts
        self._down = False
        self._connections = Connections()
        self._http = httpx.Client(
            base_url=url,
            transport=transport or make_transport(ca, proxy=proxy_for(url, proxy)),
            timeout=_timeout(READ_S),
            headers={HEADER: str(PROTOCOL_VERSION), "Accept-Encoding": "identity", "User-Agent": "murmur-agent"},
        )

    @property
    def trouble(self) -> MurmurError | None:
        """Why the coordinator is not reachable, or does not accept this client; None if it does."""
        error, until = self._trouble
        return error if self._monotonic() < until else None

    def signed(self, path: str, body: bytes, kind: type[M], *, tries: int | None = None) -> M:
        """Send a signed POST request. tries: maximum number of attempts; None for no limit."""
        return self.persist(lambda: self._post_signed(path, body, kind), tries=tries)

    def bearer(
        self,
        method: str,
        path: str,
        kind: type[M],
        *,
        body: Body = b"",
        headers: Mapping[str, str] | None = None,
        tries: int | None = None,
    ) -> M:
        """Send a request with the short-lived token, which is renewed as needed; returns the response as a message."""

        def once() -> M:
            with self.open(method, path, body=body, headers=headers) as response:
                return parse_answer(response, kind)

        return self.persist(once, tries=tries)

    @contextmanager
    def open(
        self,
        method: str,
        path: str,
        *,
        body: Body = b"",
        headers: Mapping[str, str] | None = None,
        read_s: float = READ_S,
    ) -> Generator[httpx.Response]:
        """Send a request with the token once; the response body is not yet read. Raises the coordinator's errors.

        read_s: timeout for reading, if it differs from the default.
        """
        token = self._token or self._renewed("")
        with ExitStack() as stack:
            try:
                response = stack.enter_context(self._send(self._with_token(token, method, path, body, headers, read_s)))
            except NotAuthenticated:
                token = self._renewed(token)
                response = stack.enter_context(self._send(self._with_token(token, method, path, body, headers, read_s)))
            yield response

    def persist(self, call: Callable[[], T], *, tries: int | None = None, mark: Callable[[], int] | None = None) -> T:
        """Repeat a call until the coordinator has answered; raises its error, or Unavailable after `tries` or an abort.

        mark: measures progress; if it changed during a failed attempt, pauses start from the minimum again. The same
        applies after an attempt that lasted longer than the pause, because long polls may be interrupted repeatedly.
        """
        attempt = faults = total = 0
        while True:
            before = mark() if mark is not None else 0
            began = self._monotonic()
            try:
                result = call()
            except (Unavailable, InternalError) as error:
                faults = faults + 1 if isinstance(error, InternalError) else 0
                total += 1
                if self._stopped.is_set() or faults >= FAULTS or (tries is not None and total >= tries):
                    raise
                lasted_s = self._monotonic() - began
                if lasted_s > backoff_s(attempt, 1.0) or (mark is not None and mark() != before):
                    attempt = 0
                self.pause(attempt, error)
                attempt += 1
            else:
                if self._down:
                    self._down = False
                    log.info("coordinator reachable again", extra={"url": str(self._http.base_url)})
                return result

    def pause(self, attempt: int, error: MurmurError) -> None:
        """Wait before the next attempt; raises Unavailable if the channel is aborted meanwhile."""
        delay = backoff_s(attempt, self._draw()) + float(error.facts.get("retry_after_s", 0.0))
        fields = {"url": str(self._http.base_url), "why": error.detail, "again_in_s": round(delay, 1)}
        log.log(logging.DEBUG if self._down else logging.WARNING, "coordinator not available", extra=fields)
        self._down = True
        self._trouble = error, self._monotonic() + delay + CONNECTED_S
        self._sleep(delay)
        if self._stopped.is_set():
            raise Unavailable("this agent is stopping")

    def abort(self) -> None:
        """Abort all current requests in all threads; these and all later ones raise Unavailable."""
        self._stopped.set()
        self._connections.shut()

    def close(self) -> None:
        self.abort()
        self._http.close()

    def _post_signed(self, path: str, body: bytes, kind: type[M]) -> M:
        headers = {"Content-Type": "application/json", KNOWS_HEADER: FEATURES}
        request = self._http.build_request("POST", path, content=body, headers=headers)
        signature = sign(
            "POST",
            route(request.url.raw_path.decode()),
            body,
            key=self._identity.key,
            keyid=self._name,
            created=int(self._clock()),
            nonce=secrets.token_bytes(NONCE_BYTES),
        )
        request.headers.update(signature)
        with self._send(request) as response:
            return parse_answer(response, kind)

    def _renewed(self, old: str) -> str:
        with self._token_lock:
            if self._token == old:  # another thread may have renewed it meanwhile
                try:
                    self._token = self._post_signed("/v1/token", b"{}", Token).token
                except (NotApproved, NotAuthenticated) as error:
                    self._trouble = error, math.inf
                    raise
            return self._token

    def _with_token(
        self,
        token: str,
        method: str,
        path: str,
        body: Body,
        headers: Mapping[str, str] | None,
        read_s: float,
    ) -> httpx.Request:
        content = body if isinstance(body, bytes) else body()
        given = {"Authorization": f"Bearer {token}"}
        if isinstance(body, bytes) and body:
            given["Content-Type"] = "application/json"
        given.update(headers or {})
        return self._http.build_request(method, path, content=content or None, headers=given, timeout=_timeout(read_s))

    @contextmanager
    def _send(self, request: httpx.Request) -> Generator[httpx.Response]:
        if self._stopped.is_set():
            raise Unavailable("this agent is stopping")
        self.before_sending(request)
        request.extensions = {**request.extensions, "trace": self._connections.trace}
        try:
            response = self._http.send(request, stream=True)
            try:
                self._check(response)
                yield response
            finally:
                response.close()
        except httpx.TransportError as error:
            # Whether the connection failed or was lost shows if the coordinator can be reached.
            lost = not isinstance(error, (httpx.ConnectError, httpx.ConnectTimeout))
            raise Unavailable(f"{type(error).__name__}: {error}{tls_hint(error)}", lost=lost) from None
        except RuntimeError:
            if self._stopped.is_set():  # httpx raises it for a client closed meanwhile
                raise Unavailable("this agent is stopping") from None
            raise

    def _check(self, response: httpx.Response) -> None:
        """Raise the coordinator's error, unless the response is a success."""
        version = response.headers.get(HEADER)
        if version is None:
            code = response.status_code
            sent = int(response.request.headers.get("Content-Length", 0))
            if code == 413 and sent > SMALL_BYTES:
                said = f"a proxy refuses requests of {sent:,} bytes: raise its limit"
                raise TooLarge(said, gateway=code).without_data()
            raise Unavailable(f"an answer {code} that is not a coordinator's: is a proxy in between?", gateway=code)
        if version != str(PROTOCOL_VERSION):
            raise ProtocolMismatch(
                f"the coordinator uses protocol version {version[:20]}, this agent {PROTOCOL_VERSION}: install "
                "the coordinator's release of murmur"
            )
        if response.is_success:
            self._trouble = None, 0.0
            return
        error = _problem(response)
        if isinstance(error, NotAuthenticated) and (hint := self._clock_hint(response)):
            raise NotAuthenticated(hint)
        if isinstance(error, Unavailable):
            error.facts["retry_after_s"] = _retry_after_s(response)
        raise error

    def _clock_hint(self, response: httpx.Response) -> str:
        """A hint for refused signatures: they are valid for five minutes, so a wrong clock is the usual cause."""
        try:
            theirs = email.utils.parsedate_to_datetime(response.headers.get("Date", "")).timestamp()
        except ValueError:
            return ""
        ahead_s = self._clock() - theirs
        if abs(ahead_s) < MAX_AGE_S / 2:
            return ""
        side = "ahead of" if ahead_s > 0 else "behind"
        return (
            f"not authenticated: this machine's clock is {abs(ahead_s):.0f} s {side} the coordinator's: set it with "
            "`sudo timedatectl set-ntp true`"
        )


def assignment_path(assignment: Assignment) -> str:
    """The address of an assignment's requests."""
    return f"/v1/assignments/{assignment.id}"


def message_json(message: Message) -> bytes:
    """Omit unset fields, because coordinators of earlier releases reject unknown ones."""
    return message.model_dump_json(exclude_unset=True).encode()


def parse_answer(response: httpx.Response, kind: type[M]) -> M:
    """Parse a response; raises PeerError if it is not the expected message or too long."""
    try:
        return kind.model_validate(parse_json(_read(response), limit_bytes=ANSWER_BYTES))
    except (BadRequest, ValidationError) as error:
        raise PeerError(f"the coordinator's answer is not a valid {kind.__name__}: {error}") from None


def _problem(response: httpx.Response) -> MurmurError:
    status = response.status_code
    found: Any = None
    with suppress(PeerError, httpx.TransportError):  # without a problem document, the status is sufficient
        found = parse_json(_read(response))
    if isinstance(found, dict) and "code" in found:
        error = from_problem({**found, "status": status})
        # A code of a later release; its status tells whether to retry.
        return Unavailable(error.detail) if status in TRY_LATER and isinstance(error, InternalError) else error
    if status in TRY_LATER:
        return Unavailable(f"the coordinator answered {status}", gateway=status)
    return from_problem({"status": status, "detail": f"the coordinator answered {status}"})


def _retry_after_s(response: httpx.Response) -> float:
    text = response.headers.get("Retry-After", "0")
    return min(300.0, float(text)) if text.isascii() and text.isdigit() else 0.0


def _read(response: httpx.Response) -> bytes:
    data = bytearray()
    for chunk in response.iter_raw():
        data += chunk
        if len(data) > ANSWER_BYTES:
            raise PeerError(f"an answer of more than {ANSWER_BYTES} bytes to {response.request.url.path}")
    return bytes(data)
