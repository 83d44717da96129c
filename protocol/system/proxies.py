"""The choice of an HTTP proxy for an address."""

import re
import ssl
from contextlib import suppress
from importlib.util import find_spec
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING
from urllib.parse import quote, unquote, urlsplit
from urllib.request import getproxies, proxy_bypass

from ..errors import OperatorError
from ..joining import is_loopback

if TYPE_CHECKING:  # most commands start without it
    import httpx


def transport_to(url: str, verify: ssl.SSLContext | str | bool = True) -> httpx.HTTPTransport:
    """Return a transport that reaches this address through the right proxy, or directly.

    A client without a transport reads all proxy variables itself, and fails on an IPv6 range in NO_PROXY.
    """
    import httpx

    return httpx.HTTPTransport(verify=verify, proxy=proxy_for(url) or None)


def proxy_for(url: str, configured: str = "") -> str:
    """Return the URL of the proxy for this address, or an empty text to connect directly.

    Loopback addresses never use a proxy, which would connect to its own machine.

    Args:
        url: The address.
        configured: The proxy from the settings. Without one, HTTPS_PROXY, HTTP_PROXY and NO_PROXY decide.
    """
    parts = urlsplit(url)
    host = parts.hostname or ""
    if is_loopback(host):
        return ""
    if configured:
        return proxy_url(configured)

    proxy_by_scheme = getproxies()
    proxy = proxy_by_scheme.get(parts.scheme) or proxy_by_scheme.get("all", "")
    host_and_port = parts.netloc.rpartition("@")[2]
    if not proxy or proxy_bypass(host_and_port) or _is_in_range(host, proxy_by_scheme.get("no", "")):
        return ""
    return proxy_url(proxy)


def proxy_url(text: str) -> str:
    """Return a proxy as a URL. The text may lack the scheme, and have any characters in its password.

    Raises:
        OperatorError: It has no valid host and port, or needs a missing package. The message has no part of it.
    """
    has_scheme = re.match(r"\w+://", text)
    scheme, _, rest = (text if has_scheme else f"http://{text}").partition("://")
    if scheme.startswith("socks"):
        scheme = scheme if scheme == "socks5h" else "socks5"
        if find_spec("socksio") is None:
            raise OperatorError("a SOCKS proxy needs `pip install socksio`: install it, or add the host to NO_PROXY")
    credentials, _, address = rest.strip().rpartition("@")
    address = address.removesuffix("/")
    if not re.fullmatch(r"([\w.-]+|\[[\da-fA-F:.]+\])(:\d{1,5})?", address):
        raise OperatorError("the proxy's address is invalid: write http://HOST:PORT or http://USER:PASSWORD@HOST:PORT")
    if not credentials:
        return f"{scheme}://{address}"
    return f"{scheme}://{quote(unquote(credentials), safe=':')}@{address}"


def proxy_name(proxy: str) -> str:
    """Return the host and port of a `proxy_url`, without its password."""
    return urlsplit(proxy).netloc.rpartition("@")[2]


def _is_in_range(host: str, no_proxy: str) -> bool:
    """Return whether a host is an IP address that NO_PROXY lists, as in `10.0.0.0/8` or `[fd00::1]`."""
    for entry in no_proxy.split(","):
        with suppress(ValueError):
            if ip_address(host) in ip_network(entry.strip().strip("[]"), strict=False):
                return True
    return False
