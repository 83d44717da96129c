"""Finds the HTTP proxy for an address."""

from __future__ import annotations

import time
from typing import Any
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

from ..joining import is_loopback


def proxy_options(url: str) -> dict[str, Any]:
    """Arguments of `httpx.Client`, so that it reaches this address through the right proxy, or directly."""
    if proxy := proxy_for(url):
        return {"proxy": proxy}
    return {"mounts": {"http://": None, "https://": None}}  # else httpx would read the environment


def tls_hint(error: object) -> str:
    """What to do about a certificate that could not be verified, to be added to the error; empty for others."""
    if "certificate is not yet valid" in str(error) or "certificate has expired" in str(error):
        now = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime())
        return f"; this machine's clock shows {now}. If that is wrong, set it with `sudo timedatectl set-ntp true`"
    return "; a proxy that inspects TLS must exempt this address" if "CERTIFICATE_VERIFY" in str(error) else ""


def proxy_for(url: str, configured: str = "") -> str:
    """The proxy for this address, empty for none: `configured`, or else from HTTPS_PROXY, HTTP_PROXY and NO_PROXY.

    Loopback addresses never use a proxy, which would connect to its own machine.
    """
    parts = urlsplit(url)
    host = parts.hostname or ""
    if is_loopback(host):
        return ""
    if configured:
        return configured
    found = getproxies()
    proxy = found.get(parts.scheme) or found.get("all", "")
    if not proxy or proxy_bypass(parts.netloc.rpartition("@")[2]):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"
