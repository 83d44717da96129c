"""The address at which people and agents reach a coordinator behind a reverse proxy."""

from dataclasses import dataclass
from urllib.parse import urlsplit

from starlette.datastructures import MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from murmur.protocol.errors import OperatorError
from murmur.protocol.joining import PREFIX, is_address, is_loopback
from murmur.protocol.system.host_names import host_name
from murmur.web.security import PREFIX_KEY

DEFAULT_PORTS = {"https": 443, "http": 80}
HSTS = "max-age=31536000"  # a year; without subdomains, which may belong to others


@dataclass(frozen=True, slots=True)
class PublicUrl:
    """A validated public address. Its `path` is empty, or has a slash at the start and none at the end."""

    scheme: str
    host: str
    port: int
    path: str

    @classmethod
    def parse(cls, text: str, setting: str = "public_url") -> PublicUrl:
        """Parse the address in a setting.

        Raises:
            OperatorError: The text is not an HTTP or HTTPS address with a usable path; it has a query, a fragment or
                credentials; or it uses plain HTTP for a host other than loopback.
        """
        invalid = OperatorError(f"{setting} must be an address such as https://host:8443/murmur/")
        try:
            parts = urlsplit(text)
            port = parts.port  # raises ValueError if it is no valid number
            path = parts.path.rstrip("/")
        except ValueError:
            raise invalid from None

        has_extras = parts.query or parts.fragment or "@" in parts.netloc
        if parts.scheme not in DEFAULT_PORTS or port == 0 or has_extras:
            raise invalid
        if not PREFIX.fullmatch(path):
            raise OperatorError(f"the path of {setting} may have letters, digits and . _ ~ -, and no part named v1")

        host = host_name(parts.hostname or "")
        if parts.scheme == "http" and not is_loopback(host):
            raise OperatorError(f"plain HTTP to {host} would show every request to the network: use https")
        return cls(parts.scheme, host, port or DEFAULT_PORTS[parts.scheme], path)

    @property
    def netloc(self) -> str:
        """The host and port as written in a URL, without the scheme's default port."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == DEFAULT_PORTS[self.scheme] else f"{host}:{self.port}"

    @property
    def is_whole_host(self) -> bool:
        """Whether Murmur is the host's own HTTPS site. HSTS applies to all paths and ports of a host."""
        if (self.scheme, self.port, self.path) != ("https", 443, ""):
            return False
        return not (is_address(self.host) or is_loopback(self.host))

    def __str__(self) -> str:
        return f"{self.scheme}://{self.netloc}{self.path}"


class AtPublicUrl:
    """ASGI middleware that removes the public path from requests, and adds it to redirects.

    The proxy may keep the path or remove it. Routes see the public host and scheme, whatever the request says.
    """

    def __init__(self, app: ASGIApp, url: PublicUrl, hsts: bool) -> None:
        self.app = app
        self._url = url
        self._hsts = hsts
        self._host_header = (b"host", url.netloc.encode())
        self._origin = f"{url.scheme}://{url.netloc}"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request on as if it had arrived at the public host, and without the public path.

        The response's redirects get the public path back, and it gets an HSTS header if that is enabled.
        """
        if scope["type"] != "http":
            return await self.app(scope, receive, send)

        prefix = self._url.path
        other_headers = [header for header in scope["headers"] if header[0] != b"host"]
        headers = [self._host_header, *other_headers]
        # Pages read the public path from `PREFIX_KEY` to build absolute URLs.
        scope = {**scope, "scheme": self._url.scheme, "headers": headers, PREFIX_KEY: prefix}
        if f"{scope['path']}/".startswith(f"{prefix}/"):
            scope["path"] = "/" + scope["path"].removeprefix(prefix).lstrip("/")  # "$URL/v1" may have two slashes
            scope["raw_path"] = b"/" + scope["raw_path"].removeprefix(prefix.encode()).lstrip(b"/")

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                target = headers.get("location", "").removeprefix(self._origin)
                if target.startswith("/"):  # a redirect within the coordinator
                    headers["location"] = prefix + target
                if self._hsts:
                    headers["strict-transport-security"] = HSTS
            await send(message)

        await self.app(scope, receive, send_with_headers)
