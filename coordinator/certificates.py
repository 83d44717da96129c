"""The certificate of a running server: renews and reloads it without a restart, and warns before it expires."""

from __future__ import annotations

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

LOOK_S = 30.0  # between checks of the files
WARN_DAYS = 30


class Keeper:
    """Watches the certificate's files, and renews the coordinator's own certificate when it is due."""

    def __init__(self, chain: Path, key: Path, *, renew: Callable[[dt.datetime], object] | None = None) -> None:
        """renew: renews the coordinator's own certificate if it is due; None for an operator's certificate."""
        self._chain = chain
        self._key = key
        self._renew = renew
        self._seen: object = None
        self._expires = dt.datetime.max.replace(tzinfo=dt.UTC)
        self._context: ssl.SSLContext | None = None
        self._ended = threading.Event()

    def start(self, context: ssl.SSLContext) -> None:
        """Keep the certificate of this context up to date until `close`. It must be loaded already."""
        self._context = context
        threading.Thread(target=self._run, name="certificate", daemon=True).start()

    def close(self) -> None:
        self._ended.set()

    def look(self, now: dt.datetime) -> None:
        """Renew the certificate if it is due, and load changed files. Files that do not match are retried later."""
        if self._renew is not None:
            self._renew(now)
        stamp = [(path.stat().st_mtime_ns, path.stat().st_ino) for path in (self._chain, self._key)]
        if stamp == self._seen:
            return
        # tried in a new context first, because a failed load makes a context unusable
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(self._chain, self._key)
        if self._context is not None and self._seen is not None:
            self._context.load_cert_chain(self._chain, self._key)
            log.info("new certificate loaded", extra={"file": str(self._chain)})
        self._expires = tls.expires(self._chain)
        self._seen = stamp

    def warning(self, now: dt.datetime) -> str:
        """What the operator must do about the certificate in the coming weeks, as a sentence; empty if nothing."""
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
        failed = ""
        while not self._ended.wait(LOOK_S):
            try:
                self.look(dt.datetime.now(dt.UTC))
                failed = ""
            except (OSError, ValueError, OperatorError) as error:  # an SSLError is an OSError
                if str(error) != failed:
                    log.warning("certificate not loaded", extra={"file": str(self._chain), "why": str(error)})
                failed = str(error)
