"""Checks a site's connection to its coordinator: availability, authentication, clock, certificate, bandwidth."""

from __future__ import annotations

import email.utils
import socket
import ssl
import time
from collections.abc import Iterator
from urllib.parse import urlsplit

import httpx
from cryptography import x509

from murmur.protocol.errors import MurmurError, NotApproved, NotAuthenticated, NotFound, ProtocolMismatch, Unavailable
from murmur.protocol.messages import Accepted
from murmur.protocol.system.proxies import proxy_for

from ..agent.coordinator_api import Link
from ..identity import load_identity
from ..settings import Settings
from ..site.record import FILE as RECORD
from ..site.record import Record
from .check_result import Report, green, red, yellow

LEAST_BYTES, MOST_BYTES = 64 << 10, 8 << 20  # of a measured transfer; the coordinator's maximum
CLOCK_S = 30.0  # signatures are valid for five minutes, so this warns early
EXPIRES_S = 14 * 86_400.0
SHORTEST_S = 0.01  # minimum duration of a meaningful measurement
PIECE = b"\x5a" * (64 << 10)


def reach(
    settings: Settings, report: Report, *, bandwidth: bool = True, transport: httpx.BaseTransport | None = None
) -> None:
    """Check the connection to the coordinator. bandwidth: measure it too, by a transfer in each direction.

    transport: for tests, instead of the network.
    """
    try:
        link = Link(
            settings.coordinator,
            name=settings.name,
            identity=load_identity(settings.key_file),
            ca=settings.ca_file if settings.ca_file.exists() else None,
            proxy=settings.proxy,
            transport=transport,
        )
    except MurmurError as error:
        report.add(red("coordinator", error.detail, "enroll this client again: murmur client enroll"))
        return
    record = Record(settings.directory / RECORD)
    link.before_sending = record.leaves
    try:
        _certificate(settings, report)
        _measure(link, settings, report, bandwidth=bandwidth)
    finally:
        link.close()
        record.close()


def _measure(link: Link, settings: Settings, report: Report, *, bandwidth: bool) -> None:
    url = settings.coordinator
    try:
        link.bearer("POST", "/v1/transfer", Accepted, tries=2)  # fetches the token and opens the connection
        round_trip_s = min(_download(link, 0, report) for _ in range(3))
    except NotApproved:
        fingerprint = load_identity(settings.key_file).fingerprint
        todo = f"ask an admin to compare this fingerprint and approve the client: {fingerprint}"
        return report.add(yellow("coordinator", f"{url} answers, but has not approved this client yet", todo))
    except NotAuthenticated as error:
        return report.add(red("coordinator", f"{url} does not accept this client: {error.detail}",
                              "check the clock, and ask the admin whether the client was revoked"))  # fmt: skip
    except NotFound:
        todo = "nothing to do: estimates leave out transfers"
        return report.add(yellow("coordinator", f"{url} answers; its release cannot measure transfers", todo))
    except ProtocolMismatch as error:
        return report.add(red("coordinator", error.detail, "install a matching release"))
    except Unavailable as error:
        todo = "check that outgoing HTTPS is allowed, and `proxy` in client.toml"
        return report.add(red("coordinator", f"{url} cannot be reached: {error.detail}", todo))
    except MurmurError as error:
        return report.add(red("coordinator", error.detail, "ask the coordinator's admin"))
    report.facts["round_trip_s"] = round_trip_s
    report.add(green("coordinator", f"{url} answers in {round_trip_s * 1000:.0f} ms and knows this client"))
    _clock(report)
    if not bandwidth:
        return
    size = max(LEAST_BYTES, min(MOST_BYTES, int(report.facts.get("model_bytes", 1 << 20))))
    try:
        down_s, up_s = _download(link, size, report), _upload(link, size)
    except MurmurError as error:
        report.add(yellow("bandwidth", f"a transfer of {size:,} bytes failed: {error.detail}", "try again"))
        return
    took = {"down": down_s - round_trip_s, "up": up_s - round_trip_s}
    pace = {way: size / max(seconds, SHORTEST_S) for way, seconds in took.items()}
    report.facts |= {f"{way}_bytes_per_s": value for way, value in pace.items()}
    said = [f"{'over ' * (took[way] < SHORTEST_S)}{value / 1e6:,.1f} MB/s {way}" for way, value in pace.items()]
    report.add(green("bandwidth", f"{', '.join(said)}, measured with {size / 1e6:.2g} MB each"))


def _download(link: Link, size: int, report: Report) -> float:
    """Download this many bytes; returns the seconds."""
    began = time.monotonic()
    with link.open("GET", f"/v1/transfer?bytes={size}") as response:
        report.facts["date"] = response.headers.get("Date", "")
        got = sum(len(chunk) for chunk in response.iter_raw())
    if got != size:
        raise Unavailable(f"{got} of {size} bytes arrived")
    return time.monotonic() - began


def _upload(link: Link, size: int) -> float:
    def body() -> Iterator[bytes]:
        for at in range(0, size, len(PIECE)):
            yield PIECE[: size - at]

    began = time.monotonic()
    headers = {"Content-Length": str(size), "Content-Type": "application/octet-stream"}
    link.bearer("POST", "/v1/transfer", Accepted, body=body, headers=headers, tries=1)
    return time.monotonic() - began


def _clock(report: Report) -> None:
    try:
        theirs = email.utils.parsedate_to_datetime(report.facts.pop("date", "")).timestamp()
    except ValueError:
        return
    ahead_s = time.time() - theirs
    report.facts["clock_ahead_s"] = round(ahead_s, 1)
    if abs(ahead_s) > CLOCK_S:
        side = "ahead of" if ahead_s > 0 else "behind"
        said = f"this machine's clock is {abs(ahead_s):.0f} s {side} the coordinator's; at 300 s, requests are rejected"
        report.add(yellow("clock", said, "set this machine's clock with NTP"))
    else:
        report.add(green("clock", f"within {abs(ahead_s) + 1:.0f} s of the coordinator's"))


def _certificate(settings: Settings, report: Report) -> None:
    """Report the trusted CA and the certificate's validity; nothing if the coordinator can't be reached."""
    parts = urlsplit(settings.coordinator)
    if parts.scheme != "https":
        report.add(yellow("TLS", "none: plain HTTP on this machine",
                          "fine for a trial; otherwise use TLS"))  # fmt: skip
        return
    if proxy_for(settings.coordinator, settings.proxy):
        return
    believed = "the coordinator's own CA" if settings.ca_file.exists() else "a CA that this machine trusts"
    context = ssl.create_default_context(cafile=str(settings.ca_file) if settings.ca_file.exists() else None)
    host = parts.hostname or ""
    try:
        with (
            socket.create_connection((host, parts.port or 443), timeout=10) as raw,
            context.wrap_socket(raw, server_hostname=host) as tls,
        ):
            found = x509.load_der_x509_certificate(tls.getpeercert(True) or b"")
            version = tls.version()
    except ssl.SSLCertVerificationError as error:
        todo = f"check with the admin that this is the right machine; trusted is {believed}"
        report.add(red("TLS", f"its certificate is not trusted: {error.verify_message}", todo))
        return
    except (OSError, ValueError):
        return  # the next check reports it
    left_s = found.not_valid_after_utc.timestamp() - time.time()
    said = f"{version}, certificate from {believed}, valid until {found.not_valid_after_utc:%F}"
    if left_s < EXPIRES_S:
        report.add(yellow("TLS", said, "ask the coordinator's admin to renew it"))
    else:
        report.add(green("TLS", said))
