"""Protection against other sites: response headers, the session cookie, and the origin of forms."""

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

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in HEADERS.items():
                    headers.setdefault(name, value)
            await send(message)

        await self.app(scope, receive, send_with_headers)


class OnlyHosts:
    """ASGI middleware that responds with 403 unless a request has a single Host header, with one of `hosts`.

    Otherwise, a malicious page whose name resolves to 127.0.0.1 (DNS rebinding) would have the same origin.
    """

    def __init__(self, app: ASGIApp, hosts: Collection[str]) -> None:
        self.app = app
        self.hosts = frozenset(hosts)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            host_headers = Headers(scope=scope).getlist("host")
            if len(host_headers) != 1 or host_headers[0] not in self.hosts:
                refusal = PlainTextResponse("This address is not the one that this page is served at.", 403)
                await refusal(scope, receive, send)
                return

        await self.app(scope, receive, send)


def network_address(request: Request) -> str:
    """Return the client's network address, or that of a reverse proxy that is not trusted."""
    return request.client.host if request.client else "unknown"


def base_url(request: Request) -> str:
    """Return the dashboard's address without a trailing slash, for links that are sent to people."""
    return f"{request.url.scheme}://{request.url.netloc}{request.scope.get(PREFIX_KEY, '')}"


def check_form(headers: Headers, max_bytes: int = MAX_FORM_BYTES) -> None:
    """Check that a POST request comes from one of Murmur's own pages and is short enough.

    Browsers show where a form comes from in Sec-Fetch-Site. They omit that header with plain HTTP, except on localhost;
    then the Origin header must match the requested host.

    Raises:
        NotAllowed: The form comes from another origin, or the request has neither header.
        TooLarge: The body is longer than `max_bytes`, or its length is not stated.
    """
    fetch_site = headers.get("sec-fetch-site")
    origin = headers.get("origin")
    if fetch_site is not None:
        is_same_origin = fetch_site == "same-origin"
    else:
        is_same_origin = bool(origin) and urlsplit(origin or "").netloc == headers.get("host")

    if not is_same_origin:
        raise NotAllowed("This form was not sent from one of Murmur's own pages. Open the page again and repeat it.")

    length = headers.get("content-length", "")
    if not length.isdecimal() or int(length) > max_bytes:
        raise TooLarge(f"A form of {length or 'unknown'} bytes; at most {max_bytes} are allowed.")


class SessionCookie:
    """A cookie that holds a secret, such as a session's token.

    Its name gets the strictest possible prefix. Browsers refuse a `__Host-` cookie without Secure, or from another host
    or path.

    Args:
        secure: Whether browsers may send it over HTTPS only.
        name: Its name without the prefix.
        lifetime_s: The same as the session's. Browsers limit it to 400 days.
        path: The path of the public URL. Other paths of the host don't get the cookie, which rules out `__Host-`.
    """

    def __init__(self, *, secure: bool, name: str = "murmur", lifetime_s: float = SESSION_S, path: str = "") -> None:
        self.secure = secure
        self._lifetime_s = lifetime_s
        self.path = path or "/"
        if not secure:
            self.name = name
        elif path:
            self.name = f"__Secure-{name}"
        else:
            self.name = f"__Host-{name}"

    def read(self, request: Request) -> str | None:
        """Return the cookie's value, or None if the request has no such cookie."""
        return request.cookies.get(self.name)

    def put(self, response: Response, token: str, samesite: Literal["strict", "lax"] = "strict") -> None:
        """Make the response store the token in the browser, where scripts can't read it."""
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
        """Make the response delete the cookie from the browser."""
        response.delete_cookie(self.name, path=self.path, secure=self.secure, httponly=True, samesite="strict")


def with_retry_after(response: Response, error: MurmurError) -> Response:
    """Add a Retry-After header if the error says how long to wait, and return the response."""
    if error.retry_after_s is not None:
        response.headers["retry-after"] = f"{error.retry_after_s}"
    return response


def local_path_or_root(target: str) -> str:
    """Return `target` if it is a path on this host, and otherwise "/".

    The page to open after signing in comes from the request, and must not lead to another site.
    """
    parts = urlsplit(target)
    names_host = target.startswith(("//", "/\\")) or bool(parts.netloc)
    # Browsers read a backslash as a slash and drop tabs and line breaks, so these could hide a host.
    is_unambiguous = target.isprintable() and "\\" not in target
    if target.startswith("/") and not names_host and is_unambiguous:
        return target
    return "/"
