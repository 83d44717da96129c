"""The choice of an HTTP proxy for an address."""

from __future__ import annotations

import re
from typing import Any
from urllib.parse import quote, unquote, urlsplit
from urllib.request import getproxies, proxy_bypass

from ..errors import OperatorError
from ..joining import is_loopback


def proxy_options(url: str) -> dict[str, Any]:
    """Return the arguments with which `httpx.Client` reaches this address through the right proxy, or directly."""
    if proxy := proxy_for(url):
        return {"proxy": proxy}
    return {"mounts": {"http://": None, "https://": None}}  # else httpx would read the environment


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
    if not proxy or proxy_bypass(host_and_port):
        return ""
    return proxy_url(proxy)


def proxy_url(text: str) -> str:
    """Return a proxy as a URL. The text may lack the scheme, and have any characters in its password.

    Raises:
        OperatorError: It has no valid host and port. The message has no part of the text.
    """
    has_scheme = re.match(r"\w+://", text)
    scheme, _, rest = (text if has_scheme else f"http://{text}").partition("://")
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
