"""How much memory and time a request may take, at the coordinator and on a site's page.

`LimitedConnection` limits headers and idle connections, and `LimitedBodies` the bodies of all routes. A route that
needs a larger body first authenticates the sender, and then calls `allow_body`.
"""

import asyncio

from starlette.datastructures import Headers
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from murmur.protocol.errors import BadRequest, TooLarge, Unavailable

MAX_HEADER_BYTES = 64 << 10  # of a request's address and headers together
MAX_PIPELINED = 8  # requests that wait behind another on one connection; agents and browsers send none
FIRST_REQUEST_S = 30.0  # until a new connection has sent its headers

MAX_BODY_BYTES = 1 << 20
MAX_UNFINISHED_BYTES = 64 << 20  # of all bodies that are still arriving, without those of `allow_body`
SMALL_BODY_BYTES = 32 << 10  # bodies such as heartbeats are read even if the others have used that up

# A body must deliver WINDOW_MIN_BYTES within every WINDOW_S, which is about 1 kB/s.
WINDOW_S = 30.0
WINDOW_MIN_BYTES = 32 << 10

_ALLOWED_BYTES = "murmur.allowed_bytes"  # in a request's ASGI scope


def allow_body(scope: Scope, max_bytes: int) -> None:
    """Replace `MAX_BODY_BYTES` for the request of an authenticated sender, before its body is read."""
    scope[_ALLOWED_BYTES] = max_bytes


def stated_bytes(scope: Scope) -> int:
    """Return a request's Content-Length; 0 if it has none."""
    length = Headers(scope=scope).get("content-length", "")
    return int(length) if length.isdecimal() else 0


class LimitedBodies:
    """ASGI middleware under which reading a body raises TooLarge if it is too long, and Unavailable if it stalls."""

    def __init__(self, app: ASGIApp) -> None:
        self.app = app
        self.unfinished_bytes = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return await self.app(scope, receive, send)

        body = _Body(self, scope, receive)
        try:
            await self.app(scope, body.receive, send)
        finally:
            body.finish()


class LimitedConnection(HttpToolsProtocol):
    """Uvicorn's HTTP connection, which by itself takes headers of any size, and waits for them without a limit."""

    _header_bytes = 0
    _deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:
        super().connection_made(transport)
        self._close_after(FIRST_REQUEST_S)

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_deadline()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        self._header_bytes += len(data)
        super().data_received(data)  # resets the count if the headers end, or if the data belongs to a body
        if self._header_bytes > MAX_HEADER_BYTES and not self.transport.is_closing():
            self.send_400_response(f"A request's headers have at most {MAX_HEADER_BYTES} bytes.")

    def on_headers_complete(self) -> None:
        if len(self.pipeline) >= MAX_PIPELINED:
            raise BadRequest("too many requests at once")  # uvicorn responds with 400, and closes the connection
        self._header_bytes = 0
        self._cancel_deadline()
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._header_bytes = 0
        super().on_body(body)

    def on_response_complete(self) -> None:
        if not self.pipeline and not self.transport.is_closing():
            self._close_after(self.timeout_keep_alive)  # a single byte would cancel uvicorn's own timer
        super().on_response_complete()

    def _close_after(self, delay_s: float) -> None:
        self._cancel_deadline()
        self._deadline = self.loop.call_later(delay_s, self.transport.close)

    def _cancel_deadline(self) -> None:
        if self._deadline:
            self._deadline.cancel()


class _Body:
    """The body of one request, as the app receives it."""

    def __init__(self, bodies: LimitedBodies, scope: Scope, receive: Receive) -> None:
        self._bodies = bodies
        self._scope = scope
        self._receive = receive
        self._is_finished = False
        self._received_bytes = 0
        self._reserved_bytes = 0  # its part of `LimitedBodies.unfinished_bytes`
        self._window_bytes = 0
        self._window_end = 0.0

    async def receive(self) -> Message:
        if self._is_finished:  # long polls and event streams now wait for the disconnect
            return await self._receive()

        self._check_size(stated_bytes(self._scope))
        message = await self._receive_in_time()
        size = len(message.get("body", b""))
        self._window_bytes += size
        self._received_bytes += size
        self._check_size(self._received_bytes)

        if not message.get("more_body"):
            self.finish()
        elif _ALLOWED_BYTES not in self._scope:
            self._reserve(size)
        return message

    def finish(self) -> None:
        self._is_finished = True
        self._bodies.unfinished_bytes -= self._reserved_bytes
        self._reserved_bytes = 0

    def _check_size(self, size: int) -> None:
        max_bytes = self._scope.get(_ALLOWED_BYTES, MAX_BODY_BYTES)
        if size > max_bytes:
            raise TooLarge(f"this request's body has at most {max_bytes} bytes")

    def _reserve(self, size: int) -> None:
        self._reserved_bytes += size
        self._bodies.unfinished_bytes += size
        if self._received_bytes > SMALL_BODY_BYTES and self._bodies.unfinished_bytes > MAX_UNFINISHED_BYTES:
            raise Unavailable("too many large requests are arriving at once: try again")

    async def _receive_in_time(self) -> Message:
        if not self._window_end or self._window_bytes >= WINDOW_MIN_BYTES:
            self._window_end = asyncio.get_running_loop().time() + WINDOW_S
            self._window_bytes = 0
        try:
            async with asyncio.timeout_at(self._window_end):
                return await self._receive()
        except TimeoutError:
            problem = f"only {self._window_bytes} bytes arrived in {WINDOW_S:.0f} s"
            raise Unavailable(f"{problem}: send the rest later") from None
