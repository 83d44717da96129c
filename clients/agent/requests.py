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
from typing import Any, Self, TypeVar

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
    StorageDenied,
    TooLarge,
    Unavailable,
    from_problem,
)
from murmur.protocol.features import FEATURES
from murmur.protocol.joining import route
from murmur.protocol.messages import KNOWS_HEADER, Assignment, Token
from murmur.protocol.signatures import MAX_AGE_S, NONCE_BYTES, sign
from murmur.protocol.system.connection_failures import describe_failure
from murmur.protocol.system.proxies import proxy_for

from ..identity import Identity, load_identity
from ..settings import Settings
from .connection import Connections, make_transport

log = logging.getLogger(__name__)

HEADER = "Murmur-Protocol"
jitter = random.SystemRandom()  # it has no state, which training could change, or which forked agents would share
BACKOFF_S = 0.5  # the first pause is random below this; the limit doubles each time
BACKOFF_MAX_S = 30.0
LEAST_PAUSE_S = 2.0  # of a longer pause that ends early, because another request has got through
MAX_FAULTS = 5  # consecutive 500 responses before a request fails, because the coordinator has a bug
ANSWER_BYTES = 16 << 20  # a roster with 10,000 clients has 4 MB
SMALL_BYTES = 16 << 10  # no proxy has a lower limit, so a 413 to a smaller request has another, perhaps temporary cause
TRY_LATER = frozenset({429, 502, 503, 504, 507})  # 507: disk full, until someone frees space
CONNECTED_S = 15.0  # an attempt that has not failed by then has a connection
READ_S = 60.0  # long polls are answered within 25 s unless longer ones were requested
TO_ALLOW_INSPECTION = "name its CA's file with --proxy-ca when you enroll, or later as proxy_ca in client.toml"

M = TypeVar("M", bound=BaseModel)
T = TypeVar("T")
Body = bytes | Callable[[], Iterator[bytes]]


def _timeout(read_s: float) -> httpx.Timeout:
    return httpx.Timeout(connect=10, read=read_s, write=60, pool=None)


def backoff_s(attempt: int, draw: float) -> float:
    """Return the pause after a failed attempt: exponential backoff with full jitter (AWS Architecture Blog, 2015).

    `attempt` counts from 0, and `draw` is uniform in [0, 1).
    """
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
        proxy_ca: Path | None = None,
        transport: httpx.BaseTransport | None = None,
        sleep: Callable[[float], object] | None = None,
        draw: Callable[[], float] = jitter.random,
        clock: Callable[[], float] = time.time,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        """Prepare requests without connecting yet. The arguments from `transport` on are for tests.

        Args:
            url: The coordinator's address.
            name: This client's name.
            identity: The key that signs its requests.
            ca: The certificate of the coordinator's CA; None to trust the machine's CAs.
            proxy: The URL of a proxy, or empty.
            proxy_ca: The certificate of a further CA, with which a proxy inspects TLS.
            transport: Replaces the network.
            sleep: Waits between attempts. By default, `abort` ends the wait.
            draw: Returns a random number in [0, 1) for the backoff.
            clock: Returns the time for signatures.
            monotonic: Returns the time for durations.
        """
        self._name = name
        self._identity = identity
        self.before_sending: Callable[[httpx.Request], None] = lambda request: None  # an exception prevents the request
        self._stopped = threading.Event()
        self._sleep = sleep
        self._connection_changed = threading.Condition()  # a request got through, or the channel was aborted
        self._draw = draw
        self._clock = clock
        self._monotonic = monotonic

        self._instance_id = secrets.token_hex(8)
        self._token = ""
        self._token_lock = threading.Lock()
        self._last_error_and_expiry: tuple[MurmurError | None, float] = None, 0.0
        self.interruptions = 0  # outages and refused tokens so far; the coordinator may have been restored in one
        self._logged_causes = set[object]()  # of the current outage
        self._is_disconnected = False

        self._proxy_setting = proxy
        self._proxy_ca = proxy_ca
        self._connections = Connections()
        self._clients = ExitStack()  # those of earlier addresses too, whose requests may still be running
        self._use(url, ca, transport)

    @classmethod
    def of_site(cls, settings: Settings, *, transport: httpx.BaseTransport | None = None) -> Self:
        """Return the connection of an enrolled site."""
        return cls(
            settings.coordinator,
            name=settings.name,
            identity=load_identity(settings.key_file),
            ca=settings.pinned_ca,
            proxy=settings.proxy,
            proxy_ca=settings.proxy_ca_file,
            transport=transport,
        )

    def move_to(self, url: str, ca: Path | None) -> None:
        """Send all further requests to another address, or with trust in another CA."""
        self._use(url, ca)
        self.interruptions += 1
        self._end_pauses()

    def _use(self, url: str, ca: Path | None, transport: httpx.BaseTransport | None = None) -> None:
        self._proxy = proxy_for(url, self._proxy_setting)
        self._to_trust = f"If the coordinator has a new CA, its admin must send you a new {ca or 'ca.pem'}"
        self._http = httpx.Client(
            base_url=url,
            transport=transport or make_transport(ca, proxy=self._proxy, proxy_ca=self._proxy_ca),
            timeout=_timeout(READ_S),
            headers={HEADER: str(PROTOCOL_VERSION), "Accept-Encoding": "identity", "User-Agent": "murmur-agent"},
        )
        self._clients.callback(self._http.close)

    @property
    def trouble(self) -> MurmurError | None:
        """Why the coordinator is not reachable, or does not accept this client; None if it does."""
        error, until = self._last_error_and_expiry
        return error if self._monotonic() < until else None

    def signed(self, path: str, body: bytes, kind: type[M], *, tries: int | None = None) -> M:
        """Send a signed POST request, and return the response as a `kind`. By default, `tries` has no limit."""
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
        """Send a request with the short-lived token, and return the response as a message of the class `kind`.

        The token is renewed as needed. `body` is bytes of JSON, or a function that streams the body for each attempt.
        `tries` limits the number of attempts; by default there is no limit.
        """

        def attempt() -> M:
            with self.open(method, path, body=body, headers=headers) as response:
                return parse_answer(response, kind)

        return self.persist(attempt, tries=tries)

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
        """Send a request with the token, and yield the response with its body not yet read.

        If the token is refused, it is renewed and the request is sent once more. Nothing else is retried: the
        coordinator's errors are raised. `read_s` is the timeout for reading.
        """
        token = self._token or self._renew_token("")
        with ExitStack() as stack:
            try:
                request = self._build_with_token(token, method, path, body, headers, read_s)
                response = stack.enter_context(self._send(request))
            except NotAuthenticated:
                self.interruptions += 1
                token = self._renew_token(token)
                request = self._build_with_token(token, method, path, body, headers, read_s)
                response = stack.enter_context(self._send(request))
            yield response

    def persist(self, call: Callable[[], T], *, tries: int | None = None, mark: Callable[[], int] | None = None) -> T:
        """Repeat a call, with growing pauses, until the coordinator has answered, and return its result.

        Pauses start from the minimum again after an attempt that made progress. They also do after an attempt that
        lasted longer than the pause, because long polls may be interrupted repeatedly.

        Args:
            call: Makes one attempt.
            tries: The maximum number of attempts; None for no limit.
            mark: Measures progress, such as the bytes downloaded.

        Raises:
            Unavailable: The attempts are used up, or the channel was aborted.
            InternalError: The coordinator answered with a 500 too many times in a row, or in the last attempt.
            MurmurError: The coordinator refused the request, which is never retried.
        """
        backoff_level = 0
        consecutive_faults = 0
        attempts = 0
        while True:
            progress_before = mark() if mark is not None else 0
            began = self._monotonic()
            try:
                result = call()
            except (Unavailable, InternalError) as error:
                consecutive_faults = consecutive_faults + 1 if isinstance(error, InternalError) else 0
                attempts += 1
                is_last_attempt = tries is not None and attempts >= tries
                if self._stopped.is_set() or consecutive_faults >= MAX_FAULTS or is_last_attempt:
                    raise

                lasted_s = self._monotonic() - began
                longest_pause_s = backoff_s(backoff_level, draw=1.0)
                if lasted_s > longest_pause_s or (mark is not None and mark() != progress_before):
                    backoff_level = 0
                self.pause(backoff_level, error)
                backoff_level += 1
            else:
                if self._logged_causes:
                    self._logged_causes.clear()
                    log.info("coordinator reachable again", extra={"url": str(self._http.base_url)})
                return result

    def pause(self, attempt: int, error: MurmurError) -> None:
        """Log an outage and wait before the next attempt. Raise Unavailable if the channel is aborted meanwhile."""
        delay_s = backoff_s(attempt, self._draw()) + float(error.facts.get("retry_after_s", 0.0))
        fields = {"url": str(self._http.base_url), "why": error.detail, "again_in_s": round(delay_s, 1)}
        cause = error.facts.get("step") or error.facts.get("gateway") or error.code
        level = logging.DEBUG if cause in self._logged_causes else logging.WARNING
        log.log(level, "coordinator not available", extra=fields)
        self._logged_causes.add(cause)
        self.interruptions += 1
        self._is_disconnected = "lost" in error.facts or "gateway" in error.facts
        self._last_error_and_expiry = error, self._monotonic() + delay_s + CONNECTED_S

        if self._sleep:
            self._sleep(delay_s)
        elif self._is_disconnected:  # after a long outage, an upload must not lag behind the heartbeats
            least_s = min(delay_s, LEAST_PAUSE_S)
            self._stopped.wait(least_s)
            with self._connection_changed:
                self._connection_changed.wait_for(
                    lambda: self._stopped.is_set() or not self._is_disconnected, delay_s - least_s
                )
        else:
            self._stopped.wait(delay_s)
        if self._stopped.is_set():
            raise Unavailable("this agent is stopping")

    def abort(self) -> None:
        """Abort all current requests in all threads; these and all later ones raise Unavailable."""
        self._stopped.set()
        self._end_pauses()
        self._connections.shut_down()

    def _end_pauses(self) -> None:
        with self._connection_changed:
            self._is_disconnected = False
            self._connection_changed.notify_all()

    def close(self) -> None:
        self.abort()
        self._clients.close()

    def _post_signed(self, path: str, body: bytes, kind: type[M]) -> M:
        """Send a POST request once, signed with this client's key and a new nonce, and parse the response."""
        headers = {"Content-Type": "application/json", KNOWS_HEADER: FEATURES}
        request = self._http.build_request("POST", path, content=body, headers=headers)
        signature = sign(
            "POST",
            # The signed path starts at /v1/, without any prefix of the coordinator's public URL.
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

    def _renew_token(self, old: str) -> str:
        """Return a token other than `old`, asking the coordinator for one if necessary."""
        with self._token_lock:
            if self._token == old:  # another thread may have renewed it meanwhile
                try:
                    self._token = self._post_signed("/v1/token", b"{}", Token).token
                except (NotApproved, NotAuthenticated) as error:
                    self._last_error_and_expiry = error, math.inf
                    raise
            return self._token

    def _build_with_token(
        self,
        token: str,
        method: str,
        path: str,
        body: Body,
        headers: Mapping[str, str] | None,
        read_s: float,
    ) -> httpx.Request:
        """Build a request that carries the token. A body of bytes is JSON, unless `headers` say otherwise."""
        content = body if isinstance(body, bytes) else body()
        all_headers = {"Authorization": f"Bearer {token}"}
        if isinstance(body, bytes) and body:
            all_headers["Content-Type"] = "application/json"
        all_headers.update(headers or {})
        return self._http.build_request(
            method, path, content=content or None, headers=all_headers, timeout=_timeout(read_s)
        )

    @contextmanager
    def _send(self, request: httpx.Request) -> Generator[httpx.Response]:
        """Send a request once, and yield its successful response. Every request of a channel passes through here.

        `before_sending` comes first, so the site can record the request or prevent it. Network errors, also while the
        caller reads the body, are raised as Unavailable.
        """
        if self._stopped.is_set():
            raise Unavailable("this agent is stopping")
        self.before_sending(request)

        request.extensions = {**request.extensions, "trace": self._connections.trace}
        try:
            response = self._http.send(request, stream=True)
            try:
                self._raise_for_response(response)
                yield response
            finally:
                response.close()
        except httpx.TransportError as error:
            # Whether the connection failed or was lost shows if the coordinator can be reached.
            lost = not isinstance(error, (httpx.ConnectError, httpx.ConnectTimeout))
            failure = describe_failure(
                error, str(self._http.base_url), self._proxy, to_trust=self._to_trust, to_allow=TO_ALLOW_INSPECTION
            )
            raise Unavailable(str(failure), lost=lost, step=failure.step) from None
        except RuntimeError:
            if self._stopped.is_set():  # httpx raises it for a client closed meanwhile
                raise Unavailable("this agent is stopping") from None
            raise

    def _raise_for_response(self, response: httpx.Response) -> None:
        """Return if the response is a success from a coordinator with this agent's protocol version.

        Raises:
            TooLarge: A proxy refuses a request of this size.
            Unavailable: The response lacks the protocol's header, so it probably comes from a proxy.
            ProtocolMismatch: The coordinator has another protocol version.
            MurmurError: Whichever error the coordinator has sent.
        """
        version = response.headers.get(HEADER)
        if version is None:
            status = response.status_code
            sent_bytes = int(response.request.headers.get("Content-Length", 0))
            if status == 413 and sent_bytes > SMALL_BYTES:
                message = f"a proxy refuses requests of {sent_bytes:,} bytes: raise its limit"
                # The message has nothing of the site's data, so the agent may report it in full.
                raise TooLarge(message, gateway=status).without_data()
            hint = "is a proxy in between?"
            if self._proxy_ca:
                hint = "the coordinator is down, or the proxy that inspects TLS doesn't trust its certificate"
            raise Unavailable(f"an answer {status} that is not a coordinator's: {hint}", gateway=status)

        if version != str(PROTOCOL_VERSION):
            raise ProtocolMismatch(
                f"the coordinator uses protocol version {version[:20]}, this agent {PROTOCOL_VERSION}: install "
                "the coordinator's release of murmur"
            )
        if response.is_success:
            self._last_error_and_expiry = None, 0.0
            self._end_pauses()
            return

        error = _error_of(response)
        if isinstance(error, NotAuthenticated) and (hint := self._clock_hint(response)):
            raise NotAuthenticated(hint, wrong_clock=True)
        if isinstance(error, Unavailable):
            error.facts["retry_after_s"] = _retry_after_s(response)
        raise error

    def _clock_hint(self, response: httpx.Response) -> str:
        """Return advice for a refused signature if this machine's clock is far off, and otherwise "".

        Signatures are valid for five minutes, so a wrong clock is the usual cause.
        """
        try:
            coordinator_time = email.utils.parsedate_to_datetime(response.headers.get("Date", "")).timestamp()
        except ValueError:
            return ""

        ahead_s = self._clock() - coordinator_time
        if abs(ahead_s) < MAX_AGE_S / 2:
            return ""
        side = "ahead of" if ahead_s > 0 else "behind"
        return (
            f"not authenticated: this machine's clock is {abs(ahead_s):.0f} s {side} the coordinator's: set it with "
            "`sudo timedatectl set-ntp true`"
        )


def assignment_path(assignment: Assignment) -> str:
    """Return the path with which the requests about an assignment start."""
    return f"/v1/assignments/{assignment.id}"


def message_json(message: BaseModel) -> bytes:
    """Serialize a message without its unset fields, because coordinators of earlier releases reject unknown ones."""
    return message.model_dump_json(exclude_unset=True).encode()


def parse_answer(response: httpx.Response, kind: type[M]) -> M:
    """Parse a response; raises PeerError if it is not the expected message or too long."""
    try:
        return kind.model_validate(parse_json(_read_body(response), limit_bytes=ANSWER_BYTES))
    except (BadRequest, ValidationError) as error:
        raise PeerError(f"the coordinator's answer is not a valid {kind.__name__}: {error}") from None


def _error_of(response: httpx.Response) -> MurmurError:
    """Return the error that an unsuccessful response stands for, from its problem document or else its status."""
    status = response.status_code
    problem: Any = None
    with suppress(PeerError, httpx.TransportError):  # without a problem document, the status is sufficient
        problem = parse_json(_read_body(response))
    if isinstance(problem, dict) and "code" in problem:
        error = from_problem({**problem, "status": status})
        if status in TRY_LATER and isinstance(error, InternalError | StorageDenied):
            return Unavailable(error.detail)  # its status tells whether to retry, even with a code of a later release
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
