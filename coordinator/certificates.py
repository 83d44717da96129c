"""The certificate of a running server: renews and reloads it without a restart, and warns before it expires."""

import datetime as dt
import logging
import ssl
import threading
from collections.abc import Callable
from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.protocol.reasons import Why

from . import tls

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 30.0  # between checks of the files
WARN_DAYS = 30  # before an operator's certificate expires


class CertificateKeeper:
    """A thread that reloads a server's certificate when its files change, and renews the coordinator's own."""

    def __init__(self, chain: Path, key: Path, *, renew: Callable[[dt.datetime], object] | None = None) -> None:
        """Prepare to watch a certificate; `start` begins.

        Args:
            chain: The PEM file with the certificate chain.
            key: The PEM file with its private key.
            renew: Is called with the current time, and rewrites both files if they are due for renewal. None for a
                certificate that the operator provides.
        """
        self._chain = chain
        self._key = key
        self._renew = renew
        self._loaded_stamp: object = None  # modification times and inodes of the files when they were last loaded
        self._expires = dt.datetime.max.replace(tzinfo=dt.UTC)
        self._context: ssl.SSLContext | None = None
        self._closed = threading.Event()

    def start(self, context: ssl.SSLContext) -> None:
        """Keep the certificate of this context up to date until `close`. It must be loaded already."""
        self._context = context
        threading.Thread(target=self._run, name="certificate", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def refresh(self, now: dt.datetime) -> None:
        """Renew the certificate if it is due, and load its files if they have changed.

        If the files can't be loaded, for example because only one of them was replaced so far, the error is raised, the
        server keeps its certificate, and the next call tries again.
        """
        if self._renew is not None:
            self._renew(now)

        stamp = [(path.stat().st_mtime_ns, path.stat().st_ino) for path in (self._chain, self._key)]
        if stamp == self._loaded_stamp:
            return

        # Try a new context first, because a failed load makes a context unusable.
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(self._chain, self._key)
        is_first_check = self._loaded_stamp is None  # the server has loaded these files itself
        if self._context is not None and not is_first_check:
            self._context.load_cert_chain(self._chain, self._key)
            log.info("new certificate loaded", extra={"file": str(self._chain)})

        self._expires = tls.expires(self._chain)
        self._loaded_stamp = stamp

    def warning(self, now: dt.datetime) -> str:
        """Return a sentence for the operator if the certificate will expire soon, otherwise an empty string."""
        # The coordinator's own certificate is renewed RENEW_DAYS before it expires; a day later, renewing must have
        # failed.
        days = WARN_DAYS if self._renew is None else tls.RENEW_DAYS - 1
        if self._expires - now > dt.timedelta(days=days):
            return ""

        date = f"{self._expires:%Y-%m-%d}"
        if self._renew is None:
            return Why.CERTIFICATE_EXPIRES(date=date, file=str(self._chain))
        return Why.CERTIFICATE_NOT_RENEWED(date=date)

    def _run(self) -> None:
        """Check the files regularly until `close`. An error that repeats is logged only once."""
        last_error = ""
        while not self._closed.wait(CHECK_INTERVAL_S):
            try:
                self.refresh(dt.datetime.now(dt.UTC))
                last_error = ""
            except (OSError, ValueError, OperatorError) as error:  # an SSLError is an OSError
                if str(error) != last_error:
                    log.warning("certificate not loaded", extra={"file": str(self._chain), "why": str(error)})
                last_error = str(error)
