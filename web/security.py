"""Protection against other sites: response headers, the session cookie, and the origin of forms."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Literal
from urllib.parse import urlsplit

from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from murmur.protocol.errors import MurmurError, NotAllowed, TooLarge

CSP = "; ".join(
    (
        "default-src 'self'",  # only Murmur's own scripts and styles; none inline or from other hosts
        "base-uri 'none'",
        "form-action 'self'",
        "frame-ancestors 'none'",
        "object-src 'none'",
    )
)
HEADERS = {
    "content-security-policy": CSP,
    "x-content-type-options": "nosniff",
    "x-frame-options": "DENY",
    # with "no-referrer", browsers would send `Origin: null` with Murmur's own forms
    "referrer-policy": "same-origin",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "permissions-policy": "camera=(), geolocation=(), microphone=(), payment=(), usb=()",
}
MAX_FORM_BYTES = 16 << 10  # the largest form has a name and a password
SESSION_S = 12 * 3600.0  # a working day
PREFIX_KEY = "murmur.prefix"  # in a request's ASGI scope: the path of the public URL


class SecurityHeaders:
    """ASGI middleware that adds HEADERS to every HTTP response, unless the endpoint has set them.

    It only changes the start of a response, so streams are not buffered.
    """

    def __init__(self, app: ASGIApp) -> None:
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self.app(scope, receive, send)
            return

        async def with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in HEADERS.items():
                    headers.setdefault(name, value)
            await send(message)

        await self.app(scope, receive, with_headers)


class OnlyHosts:
    """ASGI middleware that responds with 403 unless the Host header is one of these.

    Otherwise, a malicious page whose name resolves to 127.0.0.1 (DNS rebinding) would have the same origin.
    """

    def __init__(self, app: ASGIApp, hosts: Collection[str]) -> None:
        self.app = app
        self.hosts = frozenset(hosts)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and Headers(scope=scope).getlist("host") not in [[host] for host in self.hosts]:
            await PlainTextResponse("This address is not the one that this page is served at.", 403)(
                scope, receive, send
            )
            return
        await self.app(scope, receive, send)


def caller(request: Request) -> str:
    """The client's network address; behind a reverse proxy that is not trusted, the proxy's."""
    return request.client.host if request.client else "unknown"


def base_url(request: Request) -> str:
    """The dashboard's address without a trailing slash, for links that are sent to people."""
    return f"{request.url.scheme}://{request.url.netloc}{request.scope.get(PREFIX_KEY, '')}"


def check_form(headers: Headers, most_bytes: int = MAX_FORM_BYTES) -> None:
    """Raise unless a POST request comes from one of Murmur's own pages and is short.

    Browsers show this in Sec-Fetch-Site. They omit it with plain HTTP, except on localhost; then the Origin must match
    the requested host. A request without either is refused with NotAllowed.
    """
    site = headers.get("sec-fetch-site")
    origin = headers.get("origin")
    if site is not None:
        own = site == "same-origin"
    else:
        own = bool(origin) and urlsplit(origin or "").netloc == headers.get("host")
    if not own:
        raise NotAllowed("This form was not sent from one of Murmur's own pages. Open the page again and repeat it.")
    length = headers.get("content-length", "")
    if not length.isdecimal() or int(length) > most_bytes:
        raise TooLarge(f"A form of {length or 'unknown'} bytes; at most {most_bytes} are allowed.")


class SessionCookie:
    """A cookie with a secret. Browsers refuse a `__Host-` cookie without Secure, or from another host or path.

    lifetime_s: the same as the session's; browsers limit it to 400 days.
    path: of the public URL. Other paths of the host don't get the cookie, which rules out `__Host-`.
    """

    def __init__(self, *, secure: bool, name: str = "murmur", lifetime_s: float = SESSION_S, path: str = "") -> None:
        self.secure = secure
        self._lifetime_s = lifetime_s
        self.path = path or "/"
        self.name = f"{'__Secure' if path else '__Host'}-{name}" if secure else name

    def read(self, request: Request) -> str | None:
        return request.cookies.get(self.name)

    def put(self, response: Response, token: str, samesite: Literal["strict", "lax"] = "strict") -> None:
        response.set_cookie(
            self.name,
            token,
            max_age=math.ceil(self._lifetime_s),
            path=self.path,
            secure=self.secure,
            httponly=True,
            samesite=samesite,
        )

    def clear(self, response: Response) -> None:
        response.delete_cookie(self.name, path=self.path, secure=self.secure, httponly=True, samesite="strict")


def with_retry(response: Response, error: MurmurError) -> Response:
    """The response with a Retry-After header, if the error has the time."""
    if error.retry_after_s is not None:
        response.headers["retry-after"] = f"{error.retry_after_s}"
    return response


def local_path(target: str) -> str:
    """`target` if it is a path on this host, else "/": the page to open after signing in."""
    parts = urlsplit(target)
    plain = target.startswith("/") and not target.startswith(("//", "/\\")) and not parts.netloc
    return target if plain and target.isprintable() and "\\" not in target else "/"
