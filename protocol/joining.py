"""The join string: one line with everything an organization's agent needs to enroll.

murmur://TOKEN@host:port?ca=<SHA-256 of the CA certificate's DER, in hex>    over TLS, with this CA
murmur://TOKEN@host:port?ca=system                    over TLS, with a certificate that the machine's own CAs accept
murmur+http://TOKEN@127.0.0.1:port                                          plain HTTP, on one machine only

The port is followed by the path of the coordinator's public URL, if that has one.
The CA's fingerprint lets the agent verify the coordinator at the first connection, as long as the line reaches the
organization unchanged. The token is valid once, for one client.
"""

import ipaddress
import re
import shlex
import unicodedata
from dataclasses import dataclass
from urllib.parse import parse_qs, urlsplit

from .encoding import DIGEST
from .errors import OperatorError

SYSTEM = "system"
TOKEN = re.compile(r"[A-Za-z0-9_-]{16,128}")
PREFIX = re.compile(r"(/(?!(v1|\.+)(/|$))[A-Za-z0-9._~-]+)*")  # a public path; `route` relies on its lack of v1
_HOST = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9.-]{0,252})")


@dataclass(frozen=True, kw_only=True, slots=True)
class Join:
    """A parsed join string.

    Attributes:
        ca: The SHA-256 of the CA's certificate; SYSTEM to trust the machine's own CAs; None for plain HTTP on loopback.
        path: The path of the coordinator's public URL, if it has one.
    """

    token: str
    host: str
    port: int
    ca: str | None
    path: str = ""

    @property
    def pinned(self) -> bool:
        """Whether only the CA in the join string is trusted."""
        return self.ca not in (None, SYSTEM)

    @property
    def url(self) -> str:
        """The coordinator's address, without a trailing slash."""
        return f"{'https' if self.ca else 'http'}://{self._netloc}{self.path}"

    @property
    def _netloc(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def __str__(self) -> str:
        if self.ca is None:
            return f"murmur+http://{self.token}@{self._netloc}{self.path}"
        return f"murmur://{self.token}@{self._netloc}{self.path}?ca={self.ca}"

    def __repr__(self) -> str:
        return f"Join({self.url})"  # without the token, because reprs end up in logs


def format_join(*, token: str, host: str, port: int, ca: str | None, path: str = "") -> str:
    """Return the join string of an invitation. Raise OperatorError if a part is invalid."""
    text = str(Join(token=token, host=host, port=port, ca=ca, path=path))
    parse_join(text)
    return text


def enroll_command(join: str, name: str, *options: str) -> str:
    """Return the command that an invited organization runs, with further options of `murmur client enroll`."""
    return f"murmur client enroll '{join}' {shlex.join(('--name', name, *options))}"


def parse_join(text: str) -> Join:
    """Parse a join string such as murmur://TOKEN@host:port?ca=FINGERPRINT.

    People copy it by hand, so each error says which part is wrong.

    Raises:
        OperatorError: The text is not a valid join string. The message never contains the token.
    """
    text = text.strip()
    _refuse_stray_characters(text)
    if not text.startswith(("murmur://", "murmur+http://")):
        raise OperatorError("this is not an invitation: it starts with murmur:// (or, on one machine, murmur+http://)")

    try:
        parts = urlsplit(text)
        token = parts.username or ""
        host = parts.hostname or ""
        port = parts.port
        query = parse_qs(parts.query, strict_parsing=bool(parts.query), keep_blank_values=True)
    except ValueError:
        raise OperatorError("the invitation's host, port or ca is invalid: copy all of it") from None
    path = parts.path.removesuffix("/")

    if not TOKEN.fullmatch(token) or parts.password is not None:
        raise OperatorError("the invitation has no valid token before the @: copy all of it")
    if not host or not (is_address(host) or _HOST.fullmatch(host)):
        raise OperatorError("the invitation has no host after the @")
    if not port:
        raise OperatorError(f"the invitation has no port after the host {host}")
    if not PREFIX.fullmatch(path) or parts.fragment:
        raise OperatorError(f"the invitation has extra characters after {host}:{port}")

    if parts.scheme == "murmur+http":
        _check_plain_http(host, query)
        return Join(token=token, host=host, port=port, ca=None, path=path)
    return Join(token=token, host=host, port=port, ca=_read_ca(query), path=path)


def _refuse_stray_characters(text: str) -> None:
    """Raise OperatorError for quotes, angle brackets and non-ASCII characters, and name the first five."""
    stray = [char for char in dict.fromkeys(text) if not char.isascii() or char in "\"'`<>"]
    if stray:
        listed = ", ".join(map(_describe_character, stray[:5]))
        raise OperatorError(f"the join string has characters that don't belong to it: {listed}. Remove them")


def _describe_character(char: str) -> str:
    name = unicodedata.name(char, f"U+{ord(char):04X}")
    return f"{char} ({name.lower()})"


def _check_plain_http(host: str, query: dict[str, list[str]]) -> None:
    """Raise OperatorError unless an invitation without TLS has no query and stays on this machine."""
    if query:
        raise OperatorError("an invitation for plain HTTP has no ca; for TLS it starts with murmur://")
    if not is_loopback(host):
        raise OperatorError(
            f"plain HTTP to {host} would show every request to the network: only 127.0.0.1, ::1 and localhost "
            "are allowed. Ask for a join string that begins with murmur://"
        )


def _read_ca(query: dict[str, list[str]]) -> str:
    """Return the CA's fingerprint or SYSTEM. Raise OperatorError unless that is the query's only value."""
    if query.keys() == {"ca"} and len(query["ca"]) == 1:
        ca = query["ca"][0]
        if ca == SYSTEM or DIGEST.fullmatch(ca):
            return ca
    raise OperatorError("the invitation must end with ?ca= and 64 hex digits: copy all of it")


def route(path: str) -> str:
    """Return the path of an agent's request without the path of the coordinator's public URL."""
    start = path.find("/v1/")
    return path[start:] if start >= 0 else path


def without_credentials(url: str) -> str:
    """Return a URL without user name and password, for logs and pages."""
    return re.sub(r"//[^/?#]*@", "//", url, count=1)


def is_loopback(host: str) -> bool:
    """Return whether a host name or address is this machine, without a DNS lookup."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def is_protected(url: str) -> bool:
    """Return whether requests to this URL use TLS or stay on this machine."""
    if url.startswith("https://"):
        return True
    return url.startswith("http://") and is_loopback(urlsplit(url).hostname or "")


def is_address(host: str) -> bool:
    """Return whether a host is an IP address without a zone."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return "%" not in host  # zone ids are only valid on one machine
