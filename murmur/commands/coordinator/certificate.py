"""A coordinator's own certificate: its names, and why browsers warn of it."""

import datetime as dt
from pathlib import Path

from murmur.coordinator import tls
from murmur.coordinator.settings import Settings
from murmur.protocol.errors import NotFound, OperatorError
from murmur.protocol.system.host_names import host_name


def explain_browser_warning(certificates: tls.Certificates) -> str:
    """Return lines for an admin on why browsers warn of the coordinator's own certificate, and what to do."""
    return (
        "Your browser will warn that the connection is not private, because this\n"
        "coordinator issued its own certificate. Agents verify it automatically.\n"
        "Continue if the browser shows this SHA-256 fingerprint for the certificate:\n"
        f"  {tls.fingerprint(certificates.chain)}\n"
        "To avoid the warning, use your organization's certificate, with --tls-cert\n"
        "and --tls-key."
    )


def certificate_of(data: Path | None, *, without: str = "") -> tuple[tuple[str, ...], dt.datetime]:
    """Return the host names in the coordinator's own certificate, and when it expires.

    Args:
        data: The coordinator's data folder; None for the default.
        without: A name to remove first. A running coordinator loads the new certificate within a minute.

    Raises:
        OperatorError: The coordinator has not created its own certificate.
        NotFound: The certificate lacks the name to remove.
    """
    settings = Settings.read(data=data)
    folder = settings.data / "tls"
    chain = folder / "server.pem"
    if settings.tls_cert or not chain.exists():
        location = settings.tls_cert or settings.data
        raise OperatorError(f"the coordinator has not created its own certificate ({location})")

    if without:
        name = host_name(without)
        current_names = tls.names(chain)
        if name not in current_names:
            raise NotFound(f"the certificate is not for {name}, but for {', '.join(current_names)}")
        # Issues a new certificate without the name. It keeps a name that is still one of the public hosts.
        tls.ensure(folder, settings.public_hosts, now=dt.datetime.now(dt.UTC), without=name)
    return tls.names(chain), tls.expires(chain)
