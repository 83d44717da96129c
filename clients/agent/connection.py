"""Network connections of a site: TLS with a pinned CA, detection of dead connections, and immediate shutdown."""

import logging
import re
import socket
import ssl
import weakref
from pathlib import Path
from typing import Any

import httpx

from murmur.protocol.errors import OperatorError

log = logging.getLogger(__name__)

Option = tuple[int, int, int] | tuple[int, int, bytes]

_PEM = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")

# A dead connection is given up after about 15 s. A round may continue without a client after 60 s, so the agent must
# notice an outage or a forgetful firewall well before that. Uploads then resume where they stopped.
_KEEPALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3, "TCP_USER_TIMEOUT": 15_000}


def make_transport(
    ca: Path | None, *, proxy: str = "", proxy_ca: Path | None = None, verify: bool = True
) -> httpx.HTTPTransport:
    """Return the HTTP transport for requests to the coordinator.

    Args:
        ca: The certificate of the coordinator's CA; None to trust the machine's CAs.
        proxy: The URL of a proxy, or empty.
        proxy_ca: The certificate of a further CA, with which a proxy inspects TLS.
        verify: False only for fetching the CA certificate itself, whose fingerprint is checked afterwards.
    """
    context = tls_context(ca, proxy_ca)
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE

    # The server closes idle connections after 75 s. Closing them earlier here avoids writing to a closed one.
    limits = httpx.Limits(keepalive_expiry=60)
    return _Transport(verify=context, proxy=proxy or None, socket_options=socket_options(), limits=limits)


class _Transport(httpx.HTTPTransport):
    """A transport that closes idle connections when one is lost.

    They probably died with it, and each would cost another 15 s.
    """

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        try:
            return super().handle_request(request)
        except httpx.TransportError:
            for connection in self._pool.connections:
                if connection.is_idle():
                    connection.close()
            raise


def tls_context(ca: Path | None, proxy_ca: Path | None) -> ssl.SSLContext:
    """Return a context that trusts `ca`, or else the machine's CAs, and also `proxy_ca`."""
    context = ssl.create_default_context(cadata=read_certificates(ca) if ca else None)
    if proxy_ca:
        context.load_verify_locations(cadata=read_certificates(proxy_ca))
        # A proxy's CA is often below its organization's root, and its certificates often lack optional fields.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def read_certificates(file: Path) -> str:
    """Return the certificates of a PEM or DER file in PEM. Raise OperatorError if it has none."""
    try:
        content = file.read_bytes()
        text = content.replace(b"\0", b"").decode("ascii", "ignore")  # Windows may have saved it in UTF-16
        pem = "".join(f"{block}\n" for block in _PEM.findall(text)) or ssl.DER_cert_to_PEM_cert(content)
        ssl.create_default_context(cadata=pem)
    except OSError as error:
        cause = "it is neither PEM nor DER" if isinstance(error, ssl.SSLError) else error.strerror
        raise OperatorError(f"{file} is not a CA certificate that can be read: {cause}") from None
    return pem


def socket_options() -> list[Option]:
    """Return the options for every connection: keep-alive, and BBR if the kernel supports it.

    With a round-trip time of 200 ms and 1 % loss, one stream reaches 3.2 MB/s with BBR and 0.075 MB/s with CUBIC.
    Each option is tried on an unconnected socket, and omitted if the system refuses it.
    """
    candidates: list[Option] = [
        (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
        (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    ]
    for name, value in _KEEPALIVE.items():
        if (option := getattr(socket, name, None)) is not None:  # macOS has other names for some
            candidates.append((socket.IPPROTO_TCP, option, value))
    if (congestion := getattr(socket, "TCP_CONGESTION", None)) is not None:
        candidates.append((socket.IPPROTO_TCP, congestion, b"bbr"))

    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as scratch:
        return [option for option in candidates if _try_option(scratch, option)]


def _try_option(scratch: socket.socket, option: Option) -> bool:
    try:
        scratch.setsockopt(*option)
    except OSError as error:
        log.debug("socket option not available", extra={"option": option[1], "why": error.strerror})
        return False
    return True


class Connections:
    """The open sockets, tracked so that a long poll can be ended immediately."""

    def __init__(self) -> None:
        self._sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
        self._options = socket_options()
        self._is_shut_down = False

    def trace(self, event: str, info: dict[str, Any]) -> None:
        """Remember each new connection's socket, before and after TLS. This is httpcore's "trace" extension."""
        if event.endswith((".connect_tcp.complete", ".start_tls.complete")):
            connected = info["return_value"].get_extra_info("socket")
            if isinstance(connected, socket.socket):
                self._sockets.add(connected)
                for option in self._options:  # httpcore does not set them for a tunnel through a proxy
                    _try_option(connected, option)
                if self._is_shut_down:  # it was still connecting then
                    connected.close()

    def shut_down(self) -> None:
        """Close every connection; threads that read from one get an error immediately."""
        self._is_shut_down = True
        for connected in list(self._sockets):
            try:
                # SSLSocket.shutdown would remove the TLS object while another thread uses it.
                socket.socket.shutdown(connected, socket.SHUT_RDWR)
            except OSError as error:
                log.debug("connection was closed already", extra={"why": error.strerror})
