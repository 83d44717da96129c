"""Requests to the coordinator, with a signature or a token.

They are repeated through an outage (`retries.py`). Each repetition gets a new signature, because a nonce is valid only
once.
"""

import secrets
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Self

import httpx
from pydantic import BaseModel

from murmur.protocol.errors import MurmurError, NotApproved, NotAuthenticated, Unavailable
from murmur.protocol.joining import route
from murmur.protocol.messages import Assignment, Token
from murmur.protocol.signatures import NONCE_BYTES, sign
from murmur.protocol.system.connection_failures import describe_failure
from murmur.protocol.system.proxies import proxy_for
from murmur.protocol.version import PROTOCOL_HEADER, PROTOCOL_VERSION

from ..identity import Identity, load_identity
from ..settings import Settings
from .connection import Connections, make_transport
from .responses import parse_answer, raise_for_response
from .retries import Retries, jitter

READ_S = 60.0  # long polls are answered within 25 s unless longer ones were requested
TO_ALLOW_INSPECTION = "name its CA's file with --proxy-ca when you enroll, or later as proxy_ca in client.toml"

Body = bytes | Callable[[], Iterator[bytes]]


def _timeout(read_s: float) -> httpx.Timeout:
    return httpx.Timeout(connect=10, read=read_s, write=60, pool=None)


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
        self._clock = clock
        self._monotonic = monotonic
        self._retries = Retries(lambda: str(self._http.base_url), sleep=sleep, draw=draw, monotonic=monotonic)

        self._instance_id = secrets.token_hex(8)
        self._token = ""
        self._token_lock = threading.Lock()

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
        self._retries.interruptions += 1
        self._retries.end_pauses()

    def _use(self, url: str, ca: Path | None, transport: httpx.BaseTransport | None = None) -> None:
        self._proxy = proxy_for(url, self._proxy_setting)
        self._to_trust = f"If the coordinator has a new CA, its admin must send you a new {ca or 'ca.pem'}"
        self._http = httpx.Client(
            base_url=url,
            transport=transport or make_transport(ca, proxy=self._proxy, proxy_ca=self._proxy_ca),
            timeout=_timeout(READ_S),
            headers={
                PROTOCOL_HEADER: str(PROTOCOL_VERSION),
                "Accept-Encoding": "identity",
                "User-Agent": "murmur-agent",
            },
        )
        self._clients.callback(self._http.close)

    @property
    def trouble(self) -> MurmurError | None:
        """Why the coordinator is not reachable, or does not accept this client; None if it does."""
        return self._retries.trouble

    @property
    def interruptions(self) -> int:
        """The number of outages and refused tokens so far. The coordinator may have been restored in one."""
        return self._retries.interruptions

    def signed[M: BaseModel](self, path: str, body: bytes, kind: type[M], *, tries: int | None = None) -> M:
        """Send a signed POST request, and return the response as a `kind`. By default, `tries` has no limit."""
        return self._retries.persist(lambda: self._post_signed(path, body, kind), tries=tries)

    def bearer[M: BaseModel](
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

        return self._retries.persist(attempt, tries=tries)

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
                self._retries.interruptions += 1
                token = self._renew_token(token)
                request = self._build_with_token(token, method, path, body, headers, read_s)
                response = stack.enter_context(self._send(request))
            yield response

    def abort(self) -> None:
        """Abort all current requests in all threads; these and all later ones raise Unavailable."""
        self._retries.abort()
        self._connections.shut_down()

    def close(self) -> None:
        self.abort()
        self._clients.close()

    def _post_signed[M: BaseModel](self, path: str, body: bytes, kind: type[M]) -> M:
        """Send a POST request once, signed with this client's key and a new nonce, and parse the response."""
        headers = {"Content-Type": "application/json"}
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
                    self._retries.note_rejection(error)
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
        self._retries.raise_if_aborted()
        self.before_sending(request)

        request.extensions = {**request.extensions, "trace": self._connections.trace}
        try:
            response = self._http.send(request, stream=True)
            try:
                raise_for_response(response, now=self._clock(), is_inspected=self._proxy_ca is not None)
                self._retries.note_success()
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
            self._retries.raise_if_aborted()  # httpx raises RuntimeError for a client that was closed meanwhile
            raise


def assignment_path(assignment: Assignment) -> str:
    """Return the path with which the requests about an assignment start."""
    return f"/v1/assignments/{assignment.id}"


def message_json(message: BaseModel) -> bytes:
    return message.model_dump_json().encode()
