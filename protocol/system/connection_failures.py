"""One description of a failed connection to the coordinator: by which way, at which step, and what to ask for."""

import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import httpx

from ..joining import is_loopback
from .proxies import proxy_name

HANDSHAKE_S = 5.0  # for reading the issuer of a refused certificate
_OUTSIDE_ITS_DATES = (9, 10)  # OpenSSL's codes
_OTHER_NAME = (62, 64)  # another host name, or another IP address


class ConnectionFailure(NamedTuple):
    """A failure, whose `str` is the whole description. Its `step` stays the same for as long as its cause lasts."""

    step: str
    way: str
    detail: str
    advice: str

    def __str__(self) -> str:
        description = f"{self.step} ({self.way}; {self.detail})"
        return f"{description}. {self.advice}" if self.advice else description


def describe_failure(
    error: Exception, url: str, proxy: str, *, to_trust: str = "", to_allow: str = ""
) -> ConnectionFailure:
    """Describe an error of httpx.

    Args:
        error: The error.
        url: The coordinator's address.
        proxy: What `proxy_for` has returned for it.
        to_trust: A sentence that says how this program learns to trust another CA.
        to_allow: A clause that says how it accepts TLS inspection, if that differs.
    """
    parts = urlsplit(url)
    host = parts.hostname or ""
    port = parts.port or (443 if parts.scheme == "https" else 80)
    causes = [*_causes(error)]
    refused = next((cause for cause in causes if isinstance(cause, ssl.SSLCertVerificationError)), None)
    detail = refused.verify_message if refused else str(error) or type(error).__name__

    if refused:
        step, advice = _refused_certificate(refused, url, proxy, to_trust, to_allow)
    elif isinstance(error, httpx.ProxyError):
        step, advice = _refused_tunnel(detail, host, port)
    elif not isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):
        step = "the connection broke"
        advice = ""
    elif any(isinstance(cause, ssl.SSLError | ConnectionResetError) for cause in causes) or "handshake" in detail:
        step = "the TLS handshake failed"
        advice = f"Check that {host}:{port} serves HTTPS, and ask your IT department whether a firewall filters it"
    elif proxy:
        step = "the proxy does not answer"
        advice = "Ask your IT department for its address"
    elif any(isinstance(cause, socket.gaierror) for cause in causes):
        step = f"the name {host} is unknown"
        advice = "Check its spelling, and ask your IT department whether you need a proxy"
    else:
        step = f"{host}:{port} does not answer"
        advice = "Check that the coordinator is running"
        if not is_loopback(host):
            advice += ", and ask your IT department to allow outgoing connections to it, or for a proxy (HTTPS_PROXY)"

    way = f"through the proxy {proxy_name(proxy)}" if proxy else "direct connection"
    return ConnectionFailure(step, way, detail, advice)


def _refused_tunnel(status: str, host: str, port: int) -> tuple[str, str]:
    """Return the step and the advice for a proxy's answer to CONNECT, such as "403 Forbidden"."""
    if status.startswith("407"):
        return "the proxy wants a valid password", "Write it as http://USER:PASSWORD@HOST:PORT"
    if status.startswith("5"):
        return f"the proxy can't reach {host}:{port}", "Check that the coordinator is running"

    advice = f"Ask your IT department to allow CONNECT to {host}:{port}"
    return "the proxy refuses the tunnel", advice if port == 443 else f"{advice}; many proxies allow only port 443"


def _refused_certificate(
    error: ssl.SSLCertVerificationError, url: str, proxy: str, to_trust: str, to_allow: str
) -> tuple[str, str]:
    """Return the step and the advice for a certificate that failed its check."""
    if error.verify_code in _OUTSIDE_ITS_DATES:
        now = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime())
        advice = f"This machine's clock shows {now}. If that is wrong, set it with `sudo timedatectl set-ntp true`"
        return "the certificate is not valid now", advice
    if error.verify_code in _OTHER_NAME:
        return "the certificate is for another name", "Ask the coordinator's admin to add this one with --public-host"

    issuer = _issuer(url, proxy)
    step = f"the certificate's issuer {issuer!r} is not trusted" if issuer else "the certificate is not trusted"
    if issuer.startswith("Murmur"):
        return step, to_trust
    inspection = "If that is your own organization, ask your IT department to exempt this address from TLS inspection"
    if to_allow:
        inspection += f", or {to_allow}"
    return step, f"{inspection}. {to_trust}" if to_trust else inspection


def _issuer(url: str, proxy: str) -> str:
    """Return the unverified name of whoever issued the certificate at an address, or "". It sends no request."""
    from cryptography import x509  # slow to import

    certificates: list[bytes] = []

    def stop_after_handshake(event: str, info: dict[str, Any]) -> None:
        if event == ("proxy.start_tls.complete" if proxy else "connection.start_tls.complete"):
            stream = info["return_value"]
            certificates.append(stream.get_extra_info("ssl_object").getpeercert(True))
            stream.close()
            raise ConnectionAbortedError

    client = httpx.Client(proxy=proxy or None, verify=False, trust_env=False, timeout=HANDSHAKE_S)
    with client, suppress(httpx.HTTPError, OSError):
        client.head(httpx.URL(url).copy_with(userinfo=b""), extensions={"trace": stop_after_handshake})

    with suppress(IndexError, ValueError):
        issuer = x509.load_der_x509_certificate(certificates[0]).issuer
        common_names = issuer.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        return str(common_names[0].value if common_names else issuer.rfc4514_string())[:100]
    return ""


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__
