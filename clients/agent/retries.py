"""Repeats requests through an outage, and knows whether the coordinator can be reached.

Repeating a request is safe, because the coordinator answers the second like the first. So failed requests are retried
with full jitter, and callers do not see lost connections.
"""

import logging
import math
import random
import threading
from collections.abc import Callable

from murmur.protocol.errors import InternalError, MurmurError, Unavailable

log = logging.getLogger(__name__)

jitter = random.SystemRandom()  # it has no state, which training could change, or which forked agents would share
BACKOFF_S = 0.5  # the first pause is random below this; the limit doubles each time
BACKOFF_MAX_S = 30.0
LEAST_PAUSE_S = 2.0  # of a longer pause that ends early, because another request has got through
MAX_FAULTS = 5  # consecutive 500 responses before a request fails, because the coordinator has a bug
CONNECTED_S = 15.0  # an attempt that has not failed by then has a connection


def backoff_s(attempt: int, draw: float) -> float:
    """Return the pause after a failed attempt: exponential backoff with full jitter (AWS Architecture Blog, 2015).

    `attempt` counts from 0, and `draw` is uniform in [0, 1).
    """
    return draw * min(BACKOFF_MAX_S, BACKOFF_S * 2.0 ** min(attempt, 16))


class Retries:
    """The attempts and pauses of all requests to one coordinator; thread-safe."""

    def __init__(
        self,
        url: Callable[[], str],
        *,
        sleep: Callable[[float], object] | None,
        draw: Callable[[], float],
        monotonic: Callable[[], float],
    ) -> None:
        """Start without an outage.

        Args:
            url: Returns the coordinator's current address, for the log.
            sleep: Waits between attempts. With None, `abort` or another request's success ends the wait.
            draw: Returns a random number in [0, 1) for the backoff.
            monotonic: Returns the time for durations.
        """
        self._url = url
        self._sleep = sleep
        self._draw = draw
        self._monotonic = monotonic

        self.interruptions = 0
        self._stopped = threading.Event()
        self._connection_changed = threading.Condition()  # a request got through, or `abort` was called
        self._last_error_and_expiry: tuple[MurmurError | None, float] = None, 0.0
        self._logged_causes = set[object]()  # of the current outage
        self._is_disconnected = False

    @property
    def trouble(self) -> MurmurError | None:
        """Why the coordinator is not reachable, or does not accept this client; None if it does."""
        error, until = self._last_error_and_expiry
        return error if self._monotonic() < until else None

    def persist[T](
        self, call: Callable[[], T], *, tries: int | None = None, mark: Callable[[], int] | None = None
    ) -> T:
        """Repeat a call, with growing pauses, until the coordinator has answered, and return its result.

        Pauses start from the minimum again after an attempt that made progress. They also do after an attempt that
        lasted longer than the pause, because long polls may be interrupted repeatedly.

        Args:
            call: Makes one attempt.
            tries: The maximum number of attempts; None for no limit.
            mark: Measures progress, such as the bytes downloaded.

        Raises:
            Unavailable: The attempts are used up, or `abort` was called.
            InternalError: The coordinator answered with a 500 too many times in a row, or in the last attempt.
            MurmurError: The coordinator refused the request, which is never retried.
        """
        backoff_level = 0
        consecutive_faults = 0
        attempts = 0
        while True:
            progress_before = mark() if mark is not None else 0
            began = self._monotonic()
            try:
                result = call()
            except (Unavailable, InternalError) as error:
                consecutive_faults = consecutive_faults + 1 if isinstance(error, InternalError) else 0
                attempts += 1
                is_last_attempt = tries is not None and attempts >= tries
                if self._stopped.is_set() or consecutive_faults >= MAX_FAULTS or is_last_attempt:
                    raise

                lasted_s = self._monotonic() - began
                longest_pause_s = backoff_s(backoff_level, draw=1.0)
                if lasted_s > longest_pause_s or (mark is not None and mark() != progress_before):
                    backoff_level = 0
                self.pause(backoff_level, error)
                backoff_level += 1
            else:
                if self._logged_causes:
                    self._logged_causes.clear()
                    log.info("coordinator reachable again", extra={"url": self._url()})
                return result

    def pause(self, attempt: int, error: MurmurError) -> None:
        """Log an outage and wait before the next attempt. Raise Unavailable if the agent stops meanwhile."""
        delay_s = backoff_s(attempt, self._draw()) + float(error.facts.get("retry_after_s", 0.0))
        fields = {"url": self._url(), "why": error.detail, "again_in_s": round(delay_s, 1)}
        cause = error.facts.get("step") or error.facts.get("gateway") or error.code
        level = logging.DEBUG if cause in self._logged_causes else logging.WARNING
        log.log(level, "coordinator not available", extra=fields)
        self._logged_causes.add(cause)
        self.interruptions += 1
        self._is_disconnected = "lost" in error.facts or "gateway" in error.facts
        self._last_error_and_expiry = error, self._monotonic() + delay_s + CONNECTED_S

        if self._sleep:
            self._sleep(delay_s)
        elif self._is_disconnected:  # after a long outage, an upload must not lag behind the heartbeats
            least_s = min(delay_s, LEAST_PAUSE_S)
            self._stopped.wait(least_s)
            with self._connection_changed:
                self._connection_changed.wait_for(
                    lambda: self._stopped.is_set() or not self._is_disconnected, delay_s - least_s
                )
        else:
            self._stopped.wait(delay_s)
        self.raise_if_aborted()

    def note_success(self) -> None:
        """Forget the trouble, and let other requests try again."""
        self._last_error_and_expiry = None, 0.0
        self.end_pauses()

    def note_rejection(self, error: MurmurError) -> None:
        """Keep the reason why the coordinator does not accept this client, until a request succeeds."""
        self._last_error_and_expiry = error, math.inf

    def end_pauses(self) -> None:
        with self._connection_changed:
            self._is_disconnected = False
            self._connection_changed.notify_all()

    def abort(self) -> None:
        """End all pauses with Unavailable, and repeat nothing from now on."""
        self._stopped.set()
        self.end_pauses()

    def raise_if_aborted(self) -> None:
        if self._stopped.is_set():
            raise Unavailable("this agent is stopping") from None
