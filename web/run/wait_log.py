"""Follows a run for a caller that shows no progress, and logs why the run waits."""

import logging
from collections.abc import Iterator
from typing import Protocol

from murmur.protocol.views import EventView, RunDetail

log = logging.getLogger(__name__)


class Runs(Protocol):
    """The methods of `murmur.Client` that follow a run."""

    def watch(self, run: str, /, *, timeout_s: float | None = None) -> Iterator[EventView]: ...
    def run(self, run: str, /, *, rounds: int) -> RunDetail: ...


def watch_aloud(client: Runs, run: str, *, timeout_s: float | None = None) -> Iterator[EventView]:
    """Yield a run's events like `Client.watch`, and log a warning once for each reason why it waits."""
    logged_lines = set[str]()
    for event in client.watch(run, timeout_s=timeout_s):
        yield event  # first, because the caller may end the wait itself
        if event.data.get("reason") or event.data.get("state") == "paused":
            # The event may be an old one, so only what still holds is logged.
            for line in _wait_lines(client.run(run, rounds=1)):
                if line not in logged_lines:
                    logged_lines.add(line)
                    log.warning("%s", line)


def _wait_lines(detail: RunDetail) -> Iterator[str]:
    from .attention import describe_run_state

    run = detail.run
    if run.state == "paused":
        yield f"{run.id} is {describe_run_state(run)}"
    yield from outlook_lines(detail)


def outlook_lines(detail: RunDetail, *, with_cause: bool = True) -> Iterator[str]:
    """Yield what a run waits for, and who can act."""
    from ..text.waits import wait_lines
    from .outlook import outlook

    ahead = outlook(detail)
    if ahead.cause and with_cause:
        yield f"{detail.run.id} waits: {ahead.cause}"
    for line in wait_lines(ahead.sites):
        yield f"waiting for {line}"
    if ahead.who:
        yield ahead.who
