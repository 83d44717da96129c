"""The choice of an HTTP proxy for an address."""

from __future__ import annotations

import time
from typing import Any
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

from ..joining import is_loopback


def proxy_options(url: str) -> dict[str, Any]:
    """Return the arguments with which `httpx.Client` reaches this address through the right proxy, or directly."""
    if proxy := proxy_for(url):
        return {"proxy": proxy}
    return {"mounts": {"http://": None, "https://": None}}  # else httpx would read the environment


def tls_hint(error: object) -> str:
    """Return the advice to append to an error about a certificate that could not be verified; empty for others."""
    message = str(error)
    if "certificate is not yet valid" in message or "certificate has expired" in message:
        now = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime())
        return f"; this machine's clock shows {now}. If that is wrong, set it with `sudo timedatectl set-ntp true`"
    if "CERTIFICATE_VERIFY" in message:
        return "; a proxy that inspects TLS must exempt this address"
    return ""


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
        return configured

    proxy_by_scheme = getproxies()
    proxy = proxy_by_scheme.get(parts.scheme) or proxy_by_scheme.get("all", "")
    host_and_port = parts.netloc.rpartition("@")[2]
    if not proxy or proxy_bypass(host_and_port):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"
