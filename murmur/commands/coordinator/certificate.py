"""The names in a coordinator's own certificate."""

from __future__ import annotations

import datetime as dt
from pathlib import Path

from murmur.coordinator import tls
from murmur.coordinator.settings import Settings
from murmur.protocol.errors import NotFound, OperatorError
from murmur.protocol.system.host_names import host_name


def certificate_of(data: Path | None, *, without: str = "") -> tuple[tuple[str, ...], dt.datetime]:
    """The certificate's names and when it expires. without: a name to remove first.

    A running coordinator loads the new certificate within a minute. Raises OperatorError and NotFound.
    """
    settings = Settings.read(data=data)
    folder = settings.data / "tls"
    chain = folder / "server.pem"
    if settings.tls_cert or not chain.exists():
        where = settings.tls_cert or settings.data
        raise OperatorError(f"the coordinator has not created its own certificate ({where})")
    if without:
        name = host_name(without)
        if name not in (known := tls.names(chain)):
            raise NotFound(f"the certificate is not for {name}, but for {', '.join(known)}")
        tls.ensure(folder, settings.public_hosts, now=dt.datetime.now(dt.UTC), without=name)
    return tls.names(chain), tls.expires(chain)
