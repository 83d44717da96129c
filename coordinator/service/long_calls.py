"""Calls that may take longer than an HTTP request: the caller repeats the request until the result is ready."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, NamedTuple

WAIT_S = 15.0  # for a result, per request; proxies wait for 30 s or more
EXPIRY_S = 600.0  # results that no caller fetches are dropped this long after the call began


class _Call(NamedTuple):
    started_at: float  # in monotonic seconds
    future: Future[Any]


class LongCalls:
    """A pool of threads whose calls are identified by a key, so that a later request can fetch the result."""

    def __init__(self, *, wait_s: float = WAIT_S) -> None:
        self._wait_s = wait_s
        self._calls: dict[str, _Call] = {}
        self._lock = threading.Lock()
        self._threads = ThreadPoolExecutor(4, thread_name_prefix="long call")

    def result[T](self, key: str, work: Callable[[], T]) -> T | None:
        """Start `work` unless a call with this key exists, and wait a limited time for its result.

        The result is forgotten once it is returned. A response can be lost and requested again, so repeating `work`
        must be harmless. Exceptions of `work` are passed on.

        Returns:
            The result, or None while `work` is still running. In that case, call again with the same key.
        """
        now = time.monotonic()
        with self._lock:
            self._drop_expired(now)
            if key not in self._calls:
                self._calls[key] = _Call(now, self._threads.submit(work))
            future = self._calls[key].future

        wait([future], self._wait_s)
        if not future.done():
            return None

        with self._lock:
            self._calls.pop(key, None)
        return future.result()

    def close(self) -> None:
        """Cancel the calls that have not started, without waiting for the others."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _drop_expired(self, now: float) -> None:
        """Forget old results that no caller has fetched. The caller holds the lock."""
        expired = [key for key, call in self._calls.items() if call.future.done() and now - call.started_at > EXPIRY_S]
        for key in expired:
            del self._calls[key]
