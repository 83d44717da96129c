"""Asks the coordinator who is behind each new run, and notifies the site's data steward of requests."""

import logging
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from pydantic import TypeAdapter

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import MurmurError, NotFound, Unavailable
from murmur.protocol.system.commands import command_line
from murmur.protocol.system.delivery import LOGIN_RETRY_S, Email, LoginRefused, Notice, Outcome, Webhook
from murmur.protocol.system.files import write_json
from murmur.protocol.views.run_request import RunRequest

from ..agent.coordinator_api import Link
from ..offers.changes import visible
from ..offers.decisions import ReceivedOffer, SiteOffers
from ..settings import Settings
from .record import Record
from .run_requests import FOLDER, request_in_words, stored_request

log = logging.getLogger(__name__)

CHECK_S = 1.0  # between two checks of the record for changes
RETRY_S = 30.0  # after an error


class Steward:
    """The background work that keeps the site's data steward informed.

    Attributes:
        error: Why the notification of an open request was not delivered, or empty.
    """

    def __init__(self, settings: Settings, record: Record) -> None:
        self._settings = settings
        self._record = record
        self._folder = settings.directory / FOLDER
        self._password_refusal = ""
        self._next_login_at = 0.0  # on the monotonic clock
        self.error = ""

    def run(self, link: Link, stopped: threading.Event) -> None:
        """Describe new runs and send notifications after each change of the record, until `stopped` is set.

        After an error, it pauses for `RETRY_S`. A change of the requests for approval ends that pause.
        """
        handled_version = None
        tried_requests = None
        retry_at = 0.0
        while not stopped.wait(CHECK_S):
            try:
                version = self._record.file.version()
                if version == handled_version:
                    continue
                requests = self._open_requests()
                if [*requests] == tried_requests and time.monotonic() < retry_at:
                    continue

                tried_requests = [*requests]
                retry_at = time.monotonic() + RETRY_S  # stays in effect if one of the next two calls fails
                self.describe_runs(link)
                self.notify()
                handled_version = version
                retry_at = 0.0
            except (MurmurError, OSError) as error:
                log.debug("requests not handled, retrying", extra={"why": str(error)})

    def describe_runs(self, link: Link) -> None:
        """Store the description of each new run. It never changes, so it shows what a decision was based on."""
        for summary in self._record.runs():
            run = summary.last.about.run
            if stored_request(self._settings.directory, run) is None:
                try:
                    request = link.run_request(run)
                except NotFound:
                    request = RunRequest()
                self._folder.mkdir(exist_ok=True)
                write_json(self._folder / f"{run}.json", request.model_dump())

    def notify(self) -> None:
        """Send each open request for approval once to each destination: the site's webhook and its email address.

        A marker file per request and destination has the outcome, so that only deferred recipients get it again.

        Raises:
            Unavailable: A notification has to be repeated. All others were tried first.
        """
        delays = list[str]()
        rejections = list[str]()
        destinations = {"webhook": self._settings.site.webhook, "email": self._settings.site.email}
        for notice_id, make_notice in self._open_requests().items():
            for kind, destination in destinations.items():
                if not destination:
                    continue
                try:
                    outcome = self._send_once(destination, make_notice, self._folder / f"{notice_id}.{kind}")
                except Unavailable as error:
                    outcome = Outcome(delay=error.detail)
                if outcome.delay:
                    log.warning("the data steward was not notified", extra={"about": notice_id, "why": outcome.delay})
                    delays.append(outcome.delay)
                if outcome.rejection:
                    rejections.append(outcome.rejection)

        self.error = ". ".join(delays[:1] + rejections[:1])
        if delays:
            raise Unavailable(delays[0])

    def _open_requests(self) -> dict[str, Callable[[], Notice]]:
        """Return the runs and the offers that wait for a decision: for the id of each notice, what writes it."""
        requests: dict[str, Callable[[], Notice]] = {}
        for consent in self._record.consents():
            if consent.state == "waiting":
                request_sha256 = sha256_hex(f"{consent.terms}{consent.asked_at}".encode())
                notice_id = f"{consent.run}.{request_sha256[:12]}"
                requests[notice_id] = partial(self._make_notice, notice_id, consent.run)
        for offer in SiteOffers(self._record).all():
            if offer.needs_decision:
                notice_id = f"code.{offer.sha256}"
                requests[notice_id] = partial(self._make_code_notice, notice_id, offer)
        return requests

    def _send_once(self, destination: Email | Webhook, make_notice: Callable[[], Notice], marker: Path) -> Outcome:
        """Send a request to those who may still get it, and return the outcome of all attempts. Raises Unavailable."""
        earlier = _read_outcome(marker)
        if earlier and not earlier.deferred:
            return earlier
        if isinstance(destination, Email) and self._password_refusal and time.monotonic() < self._next_login_at:
            raise Unavailable(self._password_refusal)

        earlier = earlier or Outcome()
        # The staff may have removed a deferred recipient from the settings.
        current_recipients = destination.to if isinstance(destination, Email) else ()
        recipients = [address for address in earlier.deferred if address in current_recipients]
        try:
            outcome = destination.attempt(make_notice(), recipients)
        except LoginRefused as error:
            self._password_refusal = f"{error.detail}. Correct it in client.toml, and restart the agent"
            self._next_login_at = time.monotonic() + LOGIN_RETRY_S
            raise Unavailable(self._password_refusal) from None

        if outcome.rejection:
            log.warning("the data steward was not notified", extra={"about": marker.stem, "why": outcome.rejection})
        outcome = outcome._replace(rejection=outcome.rejection or earlier.rejection)
        self._folder.mkdir(exist_ok=True)
        write_json(marker, outcome._asdict())
        return outcome

    def _make_notice(self, notice_id: str, run: str) -> Notice:
        """Return the notification that a run waits for approval, with its request and how to decide."""
        subject = f"Run {run} waits for the approval of {self._settings.name}"
        newest_assignment = self._record.assignments(run)[-1].about
        rows = request_in_words(newest_assignment, self._settings, self._record)
        answers = [f"{label}: {text}" for label, text in rows]
        return self._notice(notice_id, subject, answers, {"topic": "approval", "run": run})

    def _make_code_notice(self, notice_id: str, offer: ReceivedOffer) -> Notice:
        subject = f"Code {offer.short_hash} waits for the review of {self._settings.name}"
        answers = [f"Task: {offer.task}", f"Offered by: {offer.author}", f"Purpose: {offer.purpose or 'not stated'}"]
        return self._notice(notice_id, subject, [*map(visible, answers)], {"topic": "code", "code": offer.sha256})

    def _notice(self, notice_id: str, subject: str, answers: list[str], facts: dict[str, str]) -> Notice:
        page_command = command_line("murmur", "client", "site", dir=self._settings.directory)
        lines = [subject, "", *answers, "", f"Decide on the site's page: {page_command}"]
        return Notice(notice_id, f"[Murmur] {subject}", "\n".join(lines), facts)


def _read_outcome(marker: Path) -> Outcome | None:
    """Return the outcome of the earlier attempts at a notification; None if there was none."""
    if not marker.exists():
        return None
    return TypeAdapter(Outcome).validate_json(marker.read_text() or "{}")  # earlier releases wrote empty files
