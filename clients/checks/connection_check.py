"""Checks a site's connection to its coordinator: availability, authentication, clock, certificate, bandwidth."""

import email.utils
import socket
import ssl
import time
from collections.abc import Iterator
from urllib.parse import urlsplit

import httpx
from cryptography import x509

from murmur.engine.task.check_result import CheckResult, Report, green, red, yellow
from murmur.protocol.errors import MurmurError, NotApproved, NotAuthenticated, Unavailable
from murmur.protocol.messages import SUSPENDED_HEADER, Accepted
from murmur.protocol.system.commands import command_line
from murmur.protocol.system.proxies import proxy_for

from ..agent.connection import read_certificates, tls_context
from ..agent.coordinator_api import Link
from ..agent.responses import OTHER_PROTOCOL
from ..identity import load_identity
from ..settings import Settings
from ..site.record import FILE as RECORD
from ..site.record import Record

LEAST_BYTES = 64 << 10  # of a measured transfer
MOST_BYTES = 8 << 20  # the coordinator's maximum
CLOCK_S = 30.0  # a larger difference of clocks is reported; signatures are valid for five minutes, so this warns early
EXPIRY_WARNING_S = 14 * 86_400.0  # a certificate that expires sooner is reported
SHORTEST_S = 0.01  # minimum duration of a meaningful measurement
PIECE = b"\x5a" * (64 << 10)


def check_connection(
    settings: Settings, report: Report, *, bandwidth: bool = True, transport: httpx.BaseTransport | None = None
) -> None:
    """Check the connection to the coordinator. The check's requests are written to the site's record.

    Args:
        settings: Those of an enrolled client.
        report: Receives the results.
        bandwidth: Whether to measure the bandwidth, too, by a transfer in each direction.
        transport: A replacement for the network, for tests.
    """
    try:
        if settings.proxy_ca_file:
            read_certificates(settings.proxy_ca_file)
    except MurmurError as error:
        report.add(red("TLS", error.detail, "correct proxy_ca in client.toml"))
        return

    try:
        link = Link.of_site(settings, transport=transport)
    except MurmurError as error:
        enroll_command = command_line(
            "murmur", "client", "enroll", "INVITATION", name=settings.name, new_key=True, dir=settings.directory
        )
        report.add(red("coordinator", error.detail, f"enroll this client again: {enroll_command}"))
        return

    record = Record(settings.directory / RECORD)
    link.before_sending = record.outgoing.add
    try:
        _check_certificate(settings, report)
        _check_coordinator(link, settings, report, bandwidth=bandwidth)
    finally:
        link.close()
        record.close()


def _check_coordinator(link: Link, settings: Settings, report: Report, *, bandwidth: bool) -> None:
    """Report whether the coordinator answers and accepts this client. If so, check the clock and the bandwidth."""
    try:
        link.bearer("POST", "/v1/transfer", Accepted, tries=2)  # fetches the token and opens the connection
        round_trip_s = min(_download(link, size=0, report=report) for _ in range(3))
    except MurmurError as error:
        report.add(_explain_failure(error, settings))
        return

    report.facts["round_trip_s"] = round_trip_s
    url = settings.coordinator
    report.add(green("coordinator", f"{url} answers in {round_trip_s * 1000:.0f} ms and knows this client"))
    if report.facts.pop("suspended", False):
        report.add(
            red("coordinator", "it has suspended this site, so no round asks it", "ask an admin to reinstate it")
        )
    _check_clock(report)
    if bandwidth:
        _measure_bandwidth(link, report, round_trip_s)


def _explain_failure(error: MurmurError, settings: Settings) -> CheckResult:
    """Return what an error of the first requests to the coordinator means, and what to do about it."""
    url = settings.coordinator
    match error:
        case NotApproved():
            fingerprint = load_identity(settings.key_file).fingerprint
            todo = f"ask an admin to compare this fingerprint and approve the client: {fingerprint}"
            return yellow("coordinator", f"{url} answers, but has not approved this client yet", todo)
        case NotAuthenticated():
            todo = (
                "check the clock, and ask the admin whether the client was revoked. If the coordinator was restored "
                "from a backup without this key, ask for a new invitation and enroll with --new-key"
            )
            return red("coordinator", f"{url} does not accept this client: {error.detail}", todo)
        case Unavailable() if error.facts.get("step") == OTHER_PROTOCOL:
            return red("coordinator", error.detail, "both need the same release of Murmur")
        case Unavailable():
            todo = "check that outgoing HTTPS is allowed, and `proxy` in client.toml"
            return red("coordinator", f"{url} cannot be reached: {error.detail}", todo)
        case _:
            return red("coordinator", error.detail, "ask the coordinator's admin")


def _measure_bandwidth(link: Link, report: Report, round_trip_s: float) -> None:
    """Time a download and an upload of about the model's size, and report their rates without the round trip."""
    model_bytes = int(report.facts.get("model_bytes", 1 << 20))
    size = max(LEAST_BYTES, min(MOST_BYTES, model_bytes))
    try:
        down_s = _download(link, size, report)
        up_s = _upload(link, size)
    except MurmurError as error:
        report.add(yellow("bandwidth", f"a transfer of {size:,} bytes failed: {error.detail}", "try again"))
        return

    rates = list[str]()
    for direction, took_s in (("down", down_s - round_trip_s), ("up", up_s - round_trip_s)):
        bytes_per_s = size / max(took_s, SHORTEST_S)
        report.facts[f"{direction}_bytes_per_s"] = bytes_per_s
        qualifier = "over " if took_s < SHORTEST_S else ""  # too fast to measure
        rates.append(f"{qualifier}{bytes_per_s / 1e6:,.1f} MB/s {direction}")
    report.add(green("bandwidth", f"{', '.join(rates)}, measured with {size / 1e6:.2g} MB each"))


def _download(link: Link, size: int, report: Report) -> float:
    """Download `size` bytes and return the seconds that it took. Keep the response's date for the clock check."""
    began = time.monotonic()
    with link.open("GET", f"/v1/transfer?bytes={size}") as response:
        report.facts["date"] = response.headers.get("Date", "")
        report.facts["suspended"] = SUSPENDED_HEADER in response.headers
        received_bytes = sum(len(chunk) for chunk in response.iter_raw())
    if received_bytes != size:
        raise Unavailable(f"{received_bytes} of {size} bytes arrived")
    return time.monotonic() - began


def _upload(link: Link, size: int) -> float:
    """Upload `size` bytes and return the seconds that it took."""

    def body() -> Iterator[bytes]:
        for offset in range(0, size, len(PIECE)):
            yield PIECE[: size - offset]

    began = time.monotonic()
    headers = {"Content-Length": str(size), "Content-Type": "application/octet-stream"}
    link.bearer("POST", "/v1/transfer", Accepted, body=body, headers=headers, tries=1)
    return time.monotonic() - began


def _check_clock(report: Report) -> None:
    """Compare this machine's clock with the date of the coordinator's last response, if it had one."""
    try:
        coordinator_time = email.utils.parsedate_to_datetime(report.facts.pop("date", "")).timestamp()
    except ValueError:
        return

    ahead_s = time.time() - coordinator_time
    report.facts["clock_ahead_s"] = round(ahead_s, 1)
    if abs(ahead_s) > CLOCK_S:
        side = "ahead of" if ahead_s > 0 else "behind"
        message = (
            f"this machine's clock is {abs(ahead_s):.0f} s {side} the coordinator's; at 300 s, requests are rejected"
        )
        report.add(yellow("clock", message, "set this machine's clock with NTP"))
    else:
        report.add(green("clock", f"within {abs(ahead_s) + 1:.0f} s of the coordinator's"))


def _check_certificate(settings: Settings, report: Report) -> None:
    """Report which CA vouches for the coordinator's certificate, and until when it is valid.

    Nothing is reported behind a proxy, or if the coordinator can't be reached.
    """
    url = urlsplit(settings.coordinator)
    if url.scheme != "https":
        report.add(yellow("TLS", "none: plain HTTP on this machine", "fine for a trial; otherwise use TLS"))
        return
    if settings.proxy_ca:
        report.add(green("TLS", f"a proxy with the CA in {settings.proxy_ca} may read and change this site's traffic"))
        return
    if proxy_for(settings.coordinator, settings.proxy):
        return

    trusted_ca = "the coordinator's own CA" if settings.ca_file.exists() else "a CA that this machine trusts"
    context = tls_context(settings.pinned_ca, None)
    host = url.hostname or ""
    try:
        with (
            socket.create_connection((host, url.port or 443), timeout=10) as tcp,
            context.wrap_socket(tcp, server_hostname=host) as tls,
        ):
            certificate = x509.load_der_x509_certificate(tls.getpeercert(True) or b"")
            tls_version = tls.version()
    except ssl.SSLCertVerificationError as error:
        todo = f"check with the admin that this is the right machine; trusted is {trusted_ca}"
        report.add(red("TLS", f"its certificate is not trusted: {error.verify_message}", todo))
        return
    except OSError, ValueError:
        return  # the next check reports it

    remaining_s = certificate.not_valid_after_utc.timestamp() - time.time()
    message = f"{tls_version}, certificate from {trusted_ca}, valid until {certificate.not_valid_after_utc:%F}"
    if remaining_s < EXPIRY_WARNING_S:
        report.add(yellow("TLS", message, "ask the coordinator's admin to renew it"))
    else:
        report.add(green("TLS", message))
