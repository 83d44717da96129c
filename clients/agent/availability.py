"""Finds out why this site is not working, tells the coordinator, and fetches the requests that need an approval."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable

from murmur.protocol.availability import MOST_RUNS, REPEAT_S, ROUTE, Availability, Decision, OpenRuns, Wait
from murmur.protocol.errors import ContractViolated, MurmurError, NotFound

from ..hours import next_start
from ..settings import SitePolicy
from ..site.record import Record
from ..site.stop_switch import Switch
from ..trainer.trainer import TrainerFailed
from .failure_report import describe
from .requests import Channel, jitter, message_json
from .turns import Turns

log = logging.getLogger(__name__)

ASK_S = 2.0  # between two questions for new requests, with policy.ask
RETRY_S = 15.0  # between two tries to read data that did not fit
UNFIT_S = 300.0  # after the last try: so long, rounds that can do without this site don't ask it
_UNREADABLE = {e.__name__ for e in (FileNotFoundError, PermissionError, IsADirectoryError, NotADirectoryError)}


class Reporter:
    """Thread-safe. understood: the coordinator takes reports, so it will wait for this site."""

    def __init__(self, policy: Callable[[], SitePolicy], switch: Switch, record: Record, turns: Turns) -> None:
        self._policy = policy
        self._switch = switch
        self._record = record
        self._turns = turns
        self.understood = self.shutting_down = False
        self._unfit: dict[str, tuple[Wait, float]] = {}  # by run, with its time
        self._open: frozenset[str] | None = None  # runs that have not ended; None until the coordinator names them
        self._sending = threading.Lock()
        self._sent: Availability | None = None
        self._repeat_at = 0.0
        self._retry_at = 0.0

    def site_wait(self) -> Wait | None:
        """Why no job may run now."""
        if self._switch.stopped():
            return Wait(code="stopped")
        if self.shutting_down:
            return Wait(code="shut_down")
        begins = next_start(self._policy().hours, self._policy().timezone, time.time())
        return Wait(code="hours", detail=begins) if begins else None

    def waits_after(self, run: str, error: MurmurError) -> bool:
        """Whether a job waits after this error, because the staff can fix its cause: a missing file, or unfit data."""
        kind = error.kind if isinstance(error, TrainerFailed) else error.facts.get("cause")
        code = "data" if isinstance(error, ContractViolated) else "file" if kind in _UNREADABLE else None
        if code is None or not self.understood:
            return False
        detail = describe(error, share=self._policy().share_errors)[1]
        self._unfit[run] = Wait(code=code, detail=detail), time.monotonic()
        return True

    def fits(self, run: str) -> None:
        self._unfit.pop(run, None)

    def current(self) -> Availability:
        runs = {run: wait for run, (wait, at) in self._unfit.copy().items() if time.monotonic() - at < UNFIT_S}
        runs |= {run: Wait(code="busy") for run in sorted(self._turns.behind())}
        decisions: dict[str, Decision] | None = None
        if self._policy().ask:
            newest: dict[str, Decision] = {consent.run: consent.state for consent in self._record.consents()}
            relevant = [run for run in newest if self._open is None or run in self._open]
            decisions = {run: newest[run] for run in relevant[-MOST_RUNS:]}
        return Availability(site=self.site_wait(), runs=runs, decisions=decisions)

    def send(self, link: Channel) -> None:
        """Report if it is due. A report that fails is repeated by a later call."""
        with self._sending:
            now = time.monotonic()
            try:
                report = self.current()
                if now < self._retry_at or (report == self._sent and now < self._repeat_at):
                    return
                self._exchange(link, report)
            except NotFound:  # a coordinator of an earlier release, until it is upgraded
                self.understood, self._retry_at = False, now + 10 * REPEAT_S
            except MurmurError as error:  # polls meet the same error, and log it
                log.debug("availability not reported", extra={"why": error.detail})
                self._retry_at = now + jitter.uniform(1, 2) * ASK_S
            else:
                asks = report.decisions is not None and not report.absent
                self._repeat_at = math.inf if report == Availability() else now + (ASK_S if asks else REPEAT_S)
                self.understood, self._sent = True, report

    def _exchange(self, link: Channel, report: Availability) -> None:
        self._sent = None  # if the response is lost, it is unknown what the coordinator has
        answer = link.bearer("POST", ROUTE, OpenRuns, body=message_json(report), tries=1)
        if report.decisions is None:
            return
        for request in answer.requests:
            if self._record.request(request) == "waiting":
                log.warning("waiting for this site's approval", extra={"run": request.run})
        self._open = frozenset(answer.runs)
        self._record.withdraw({*report.decisions} - self._open)
