"""The progress of a slow simulation as plain lines, for pipes and log files."""

from collections.abc import Callable
from time import monotonic
from typing import TYPE_CHECKING

from murmur.commands.output import err

if TYPE_CHECKING:
    from murmur.simulation.history import Round

QUIET_S = 30  # at least, between two lines, so that fast rounds don't fill a log


class ProgressLines:
    """Prints a finished round on standard error, unless the last line is recent."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self._clock = clock
        self._last_line_at = clock()

    def show_round(self, finished: Round) -> None:
        now = self._clock()
        if now - self._last_line_at >= QUIET_S:
            self._last_line_at = now
            err.print(f"round {finished.n} took {finished.seconds:.1f} s")
