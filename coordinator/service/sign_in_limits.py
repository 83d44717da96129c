"""Limits password attempts per account, and records failed sign-ins in the audit log."""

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

MAX_TRIES = 5  # wrong passwords that an account is allowed within the window
WINDOW_S = 60.0
WRITE_EVERY_S = 60.0  # interval between two audit log entries for the same address
MAX_ADDRESSES = 64  # number of addresses per interval with separate entries; more could flood the log
OTHER_ADDRESSES = "other addresses"


@dataclass(slots=True)
class _Failures:
    """The failed sign-ins from one address since its last entry in the audit log.

    Attributes:
        count: The number of failures.
        accounts: The existing accounts that were tried. Other names are not recorded, because users may type a
            password into the name field.
    """

    count: int = 0
    accounts: set[str] = field(default_factory=set)


class FailedSignIns:
    """The recent failed sign-ins. They are counted in memory, so a crash loses the last minute."""

    def __init__(self, store: Store, *, clock: Callable[[], float] = time.monotonic) -> None:
        """Start without failures. `clock` returns monotonic seconds."""
        self._store = store
        self._clock = clock
        self._lock = threading.Lock()
        self._attempt_times: dict[str, list[float]] = {}  # by account name, oldest first
        self._unwritten: dict[str, _Failures] = {}  # by address

    @contextmanager
    def counted(self, name: str, address: str) -> Generator[None]:
        """Limit the rate of a block that checks a password, and raises NotAuthenticated if it is wrong.

        The attempt is counted before the block, so that simultaneous ones are limited, too. It stays counted only if
        the password was wrong.

        Raises:
            TooManyTries: There were too many attempts for this account. The block does not run.
        """
        attempted_at, wait_s = self._count_attempt(name)
        if wait_s:
            self.failed(address, name)
            raise TooManyTries(Why.TOO_MANY_PASSWORDS(s=wait_s), retry_after_s=wait_s)

        try:
            yield
        except NotAuthenticated:
            self.failed(address, name)
            raise
        except BaseException:
            self._forget_attempt(name, attempted_at)
            raise
        self._forget_attempt(name, attempted_at)

    def _count_attempt(self, name: str) -> tuple[float, int]:
        """Count an attempt unless the account is at its limit. Return the time, and the seconds to wait (0 if none)."""
        with self._lock:
            now = self._clock()
            self._drop_expired_attempts(now)
            times = self._attempt_times.setdefault(name, [])
            if len(times) >= MAX_TRIES:
                return now, math.ceil(times[0] + WINDOW_S - now)
            times.append(now)
            return now, 0

    def _drop_expired_attempts(self, now: float) -> None:
        """Keep only the attempts within the window, and the accounts that have any. The caller holds the lock."""
        recent: dict[str, list[float]] = {}
        for name, times in self._attempt_times.items():
            if recent_times := [attempted_at for attempted_at in times if attempted_at > now - WINDOW_S]:
                recent[name] = recent_times
        self._attempt_times = recent

    def _forget_attempt(self, name: str, attempted_at: float) -> None:
        with self._lock, suppress(KeyError, ValueError):  # the attempt may have expired
            self._attempt_times[name].remove(attempted_at)

    def failed(self, address: str, tried_name: str | None = None) -> None:
        """Count a failure for the audit log. `tried_name` is None for a link or the provider."""
        accounts = set[str]()
        if tried_name is not None and self._store.accounts.role(tried_name) is not None:
            accounts.add(tried_name)

        log.warning("sign-in failed", extra={"address": address})
        with self._lock:
            self._add_failures(address, _Failures(1, accounts))

    def write(self) -> None:
        """Write the counts to the audit log, one entry per address. If the database is unavailable, keep them."""
        with self._lock:
            unwritten = self._unwritten
            self._unwritten = {}

        for address, failures in unwritten.items():
            try:
                self._store.audit.failed_sign_ins(address, failures.count, sorted(failures.accounts))
            except Unavailable:
                with self._lock:
                    self._add_failures(address, failures)

    async def keep_writing(self) -> None:
        """Write every minute until cancelled."""
        while True:
            await asyncio.sleep(WRITE_EVERY_S)
            await asyncio.to_thread(self.write)

    def _add_failures(self, address: str, failures: _Failures) -> None:
        """Add failures to the next entry of an address. The caller holds the lock."""
        if address not in self._unwritten and len(self._unwritten) >= MAX_ADDRESSES:
            address = OTHER_ADDRESSES
        total = self._unwritten.setdefault(address, _Failures())
        total.count += failures.count
        total.accounts |= failures.accounts
