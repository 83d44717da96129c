"""Limits password attempts per account, and records failed sign-ins in the audit log."""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from murmur.protocol.errors import NotAuthenticated, TooManyTries, Unavailable
from murmur.protocol.reasons import Why

from ..store import Store

log = logging.getLogger(__name__)

TRIES, TRIES_S = 5, 60.0  # number of failed passwords per account and period
WRITTEN_S = 60.0  # interval between two audit log entries for the same address
ADDRESSES = 64  # number of addresses per interval with separate entries; more could flood the log
OTHERS = "other addresses"


@dataclass(slots=True)
class Tries:
    """Failures from one address since its last entry.

    accounts: existing accounts that were tried. Other names are not recorded, because users may type a password there.
    """

    n: int = 0
    accounts: set[str] = field(default_factory=set)


class FailedSignIns:
    """Counts in memory: a crash loses the last minute. clock: monotonic seconds."""

    def __init__(self, store: Store, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._store = store
        self._clock = clock
        self._lock = threading.Lock()
        self._tried: dict[str, list[float]] = {}
        self._tries: dict[str, Tries] = {}

    @contextmanager
    def counted(self, name: str, address: str) -> Generator[None]:
        """A block that checks a password, and raises NotAuthenticated if it is wrong.

        The attempt is counted before the block, so that simultaneous ones are limited, too. Raises TooManyTries if
        there were too many attempts for this account.
        """
        at, wait_s = self._begin(name)
        if wait_s:
            self.failed(address, name)
            raise TooManyTries(Why.TOO_MANY_PASSWORDS(s=wait_s), retry_after_s=wait_s)
        try:
            yield
        except NotAuthenticated:
            self.failed(address, name)
            raise
        except BaseException:
            self._forget(name, at)
            raise
        self._forget(name, at)

    def _begin(self, name: str) -> tuple[float, int]:
        """When the attempt was counted; or how long the account must wait."""
        with self._lock:
            now = self._clock()
            self._tried = {n: kept for n, at in self._tried.items() if (kept := [t for t in at if t > now - TRIES_S])}
            tried = self._tried.setdefault(name, [])
            if len(tried) >= TRIES:
                return now, math.ceil(tried[0] + TRIES_S - now)
            tried.append(now)
            return now, 0

    def _forget(self, name: str, at: float) -> None:
        with self._lock, suppress(KeyError, ValueError):  # the attempt may have expired
            self._tried[name].remove(at)

    def failed(self, address: str, name: str | None = None) -> None:
        """Count a failure for the audit log; name: the account, None for a one-time link."""
        known = {name} if name is not None and self._store.accounts.role(name) is not None else set[str]()
        log.warning("sign-in failed", extra={"address": address})
        with self._lock:
            self._merge(address, Tries(1, known))

    def write(self) -> None:
        """Write the counts to the audit log, one entry per address; if the database is unavailable, keep them."""
        with self._lock:
            tries = self._tries
            self._tries = {}
        for address, t in tries.items():
            try:
                self._store.audit.failed_sign_ins(address, t.n, sorted(t.accounts))
            except Unavailable:
                with self._lock:
                    self._merge(address, t)

    async def keep_writing(self) -> None:
        """Write every minute until cancelled."""
        while True:
            await asyncio.sleep(WRITTEN_S)
            await asyncio.to_thread(self.write)

    def _merge(self, address: str, more: Tries) -> None:
        if address not in self._tries and len(self._tries) >= ADDRESSES:
            address = OTHERS
        tries = self._tries.setdefault(address, Tries())
        tries.n += more.n
        tries.accounts |= more.accounts
