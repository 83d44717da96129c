"""Finds out why this site is not working, tells the coordinator, and fetches the requests that need an approval."""

import logging
import math
import threading
import time
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager

from murmur.protocol.availability import MOST_RUNS, REPEAT_S, ROUTE, Availability, Decision, OpenRuns, Wait
from murmur.protocol.errors import ContractViolated, MurmurError

from ..hours import local_time_text, next_start
from ..settings import SitePolicy
from ..site.memory import Memory
from ..site.record import Record
from ..site.stop_switch import Switch
from ..trainer.trainer import TrainerFailed
from .disk_space import DiskSpace, is_disk_full
from .failure_report import describe
from .peer_keys import PeerKeys
from .requests import Channel, message_json
from .retries import jitter
from .turns import Turns

log = logging.getLogger(__name__)

ASK_S = 2.0  # between two checks for new requests, with policy.ask
RETRY_S = 15.0  # between two tries to read data that did not fit
UNFIT_S = 300.0  # for this long after the last try, rounds that can do without this site don't ask it
_FILE_ERRORS = {error.__name__ for error in (FileNotFoundError, PermissionError, IsADirectoryError, NotADirectoryError)}


class Reporter:
    """The thread-safe sender of this site's availability.

    Attributes:
        shutting_down: Whether the agent is about to end.
        left_runs: The runs for which the site trains no more, while it finishes its last rounds before a stop.
    """

    def __init__(
        self,
        policy: Callable[[], SitePolicy],
        switch: Switch,
        record: Record,
        turns: Turns,
        keys: PeerKeys | None = None,
        disk: DiskSpace | None = None,
    ) -> None:
        self._policy = policy
        self._switch = switch
        self._record = record
        self._turns = turns
        self._keys = keys
        self._disk = disk
        self._memory = Memory(record)
        self._has_caught_up = False  # whether this site has learned what the coordinator knows of it
        self._numbered_refusals: tuple[bool, dict[str, Decision] | None] | None = None
        self.shutting_down = False
        self.left_runs = frozenset[str]()
        self._data_problem_by_run: dict[str, tuple[Wait, float]] = {}  # each with the time of its last try
        self._wait_by_run: dict[str, Wait] = {}
        self._open_runs: frozenset[str] | None = None  # runs that have not ended; None until the coordinator names them
        self._sending = threading.Lock()
        self._last_report: Availability | None = None
        self._repeat_at = 0.0
        self._retry_at = 0.0

    def site_wait(self) -> Wait | None:
        """Return why no job may run now, or None if the site may work."""
        if stop := self._switch.stopped():
            return Wait.after_restore() if stop.is_after_restore else Wait(code="stopped")
        if self.shutting_down:
            return Wait(code="shut_down")
        begins = next_start(self._policy().hours, self._policy().timezone, time.time())
        return Wait.outside_hours(begins) if begins else None

    def waits_after(self, run: str, error: MurmurError) -> bool:
        """Return whether a job should wait after this error instead of failing. If so, report the wait from now on.

        It waits if the staff can fix the cause, which is a missing file, unfit data or a full disk.
        """
        if self._disk and is_disk_full(error):
            self._disk.note_failed_write(run)
            return True

        cause = error.kind if isinstance(error, TrainerFailed) else error.facts.get("cause")
        if isinstance(error, ContractViolated):
            make_wait = Wait.unfit_data
        elif cause in _FILE_ERRORS:
            make_wait = Wait.missing_file
        else:
            return False

        _, detail = describe(error, share=self._policy().share_errors)
        self._data_problem_by_run[run] = make_wait(detail), time.monotonic()
        return True

    def clear_wait(self, run: str) -> None:
        """Stop reporting that a run waits for the site's data."""
        self._data_problem_by_run.pop(run, None)

    def queued(self, run: str) -> AbstractContextManager[None]:
        """Report within the block that a run's job waits for the site's launcher."""
        return self.waiting(run, Wait.queued(local_time_text(self._policy().timezone, time.time())))

    @contextmanager
    def waiting(self, run: str, wait: Wait) -> Generator[None]:
        """Report within the block why a run's job waits."""
        self._wait_by_run[run] = wait
        try:
            yield
        finally:
            self._wait_by_run.pop(run, None)

    def current(self) -> Availability:
        """Return what keeps this site from working, and its decisions about runs if they need approval."""
        run_waits = {
            run: wait
            for run, (wait, tried_at) in self._data_problem_by_run.copy().items()
            if time.monotonic() - tried_at < UNFIT_S
        }
        run_waits |= {run: Wait(code="busy") for run in sorted(self._turns.waiting_runs())}
        run_waits |= self._wait_by_run.copy()
        site_wait = self.site_wait()
        if self._disk:
            run_waits |= {run: Wait(code="disk") for run in self._disk.waiting_runs()}
            if site_wait is None and self._disk.is_full:  # this pauses no job, which may need no more space
                site_wait = Wait(code="disk")
        run_waits |= {run: Wait(code="stopped") for run in sorted(self.left_runs)}

        decisions: dict[str, Decision] | None = None
        if self._policy().ask:
            newest: dict[str, Decision] = {consent.run: consent.state for consent in self._record.consents()}
            open_runs = newest.keys() if self._open_runs is None else self._open_runs
            # A run that has ended may be resumed, so the coordinator must remember its denial.
            relevant = [run for run, decision in newest.items() if run in open_runs or decision == "denied"]
            decisions = {run: newest[run] for run in relevant[-MOST_RUNS:]}

        unconfirmed: dict[str, str] = {}
        if self._keys:
            unconfirmed = {key.name: key.fingerprint for key in self._keys.unconfirmed(self._policy())}
        return Availability(site=site_wait, runs=run_waits, decisions=decisions, unconfirmed=unconfirmed)

    def start_again(self) -> None:
        """Report again soon, after the agent has compared memories with a coordinator that may be restored."""
        with self._sending:
            self._has_caught_up = True
            self._last_report = None
            self._retry_at = 0.0

    def send(self, link: Channel) -> None:
        """Report the site's availability if it has changed or is due again.

        A report that fails is repeated by a later call. A site whose runs need approval reports every ASK_S, unless it
        is `absent`: stopped or shutting down.
        """
        with self._sending:
            now = time.monotonic()
            try:
                report = self.current()
                is_up_to_date = report == self._last_report and now < self._repeat_at
                if now < self._retry_at or is_up_to_date:
                    return
                self._exchange(link, report)
            except MurmurError as error:  # polls meet the same error, and log it
                log.debug("availability not reported", extra={"why": error.detail})
                self._retry_at = now + jitter.uniform(1, 2) * ASK_S
            else:
                if report == Availability():  # nothing keeps the site from working
                    self._repeat_at = math.inf
                elif report.decisions is not None and not report.takes_no_work:
                    # Responses bring new requests for approval.
                    self._repeat_at = now + ASK_S
                else:
                    self._repeat_at = now + REPEAT_S
                self._last_report = report

    def _exchange(self, link: Channel, report: Availability) -> None:
        """Send a report. If runs need approval, record the new requests in the response and withdraw ended ones."""
        self._last_report = None  # if the response is lost, it is unknown what the coordinator has
        open_runs = link.bearer("POST", self._route_of(report), OpenRuns, body=message_json(report), tries=1)
        if report.decisions is None:
            return

        for request in open_runs.requests:
            if self._record.request(request) == "waiting":
                log.warning("waiting for this site's approval", extra={"run": request.run})
        self._open_runs = frozenset(open_runs.runs)
        self._record.withdraw({*report.decisions} - self._open_runs)

    def _route_of(self, report: Availability) -> str:
        """Return the address for a report, with a number that grows whenever the site's refusals change.

        The coordinator's number is higher than that of a restored folder. Until the site has caught up, it sends none,
        so that it can't overwrite the refusals that the coordinator remembers.
        """
        if not self._has_caught_up:
            return ROUTE

        refusals = report.stopped, report.decisions
        if refusals != self._numbered_refusals:
            self._memory.report_number += 1
            self._numbered_refusals = refusals
        return f"{ROUTE}?n={self._memory.report_number}"
