"""Asks the coordinator who is behind each new run, and notifies the site's data steward of requests."""

from __future__ import annotations

import logging
import shlex
import threading
import time

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import BadRequest, MurmurError, NotFound
from murmur.protocol.system.delivery import Notice
from murmur.protocol.system.files import write_json
from murmur.protocol.views.run_request import RunRequest

from ..agent.coordinator_api import Link
from ..settings import Settings
from .record import Record
from .run_requests import FOLDER, request_in_words, stored_request

log = logging.getLogger(__name__)

CHECK_S = 1.0  # between two checks of the record for changes
RETRY_S = 30.0  # after an error


class Steward:
    """The background work that keeps the site's data steward informed.

    Attributes:
        error: Why the last notification was not delivered, or empty.
    """

    def __init__(self, settings: Settings, record: Record) -> None:
        self._settings = settings
        self._record = record
        self._folder = settings.directory / FOLDER
        self.error = ""

    def run(self, link: Link, stopped: threading.Event) -> None:
        """Describe new runs and send notifications after each change of the record, until `stopped` is set.

        After an error, it pauses for `RETRY_S`. A change of the requests for approval ends that pause.
        """
        handled_version = None
        tried_consents = None
        retry_at = 0.0
        while not stopped.wait(CHECK_S):
            try:
                version = self._record.version()
                if version == handled_version:
                    continue
                consents = self._record.consents()
                if consents == tried_consents and time.monotonic() < retry_at:
                    continue

                tried_consents = consents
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

        A marker file per request and destination prevents repeats. A notification that fails with BadRequest is not
        tried again; after other errors, the next call repeats it.

        Raises:
            MurmurError: The first error of a destination, after all notifications were tried.
        """
        errors = list[MurmurError]()
        destinations = {"webhook": self._settings.site.webhook, "email": self._settings.site.email}
        open_requests = [consent for consent in self._record.consents() if consent.state == "waiting"]
        for consent in open_requests:
            request_sha256 = sha256_hex(f"{consent.terms}{consent.asked_at}".encode())
            notice_id = f"{consent.run}.{request_sha256[:12]}"
            for kind, destination in destinations.items():
                marker = self._folder / f"{notice_id}.{kind}"
                if not destination or marker.exists():
                    continue
                try:
                    destination.send(self._make_notice(notice_id, consent.run))
                except MurmurError as error:
                    log.warning("the data steward was not notified", extra={"run": consent.run, "why": error.detail})
                    errors.append(error)
                    # BadRequest means that the webhook will never accept it, or that some of the recipients got the
                    # email.
                    if not isinstance(error, BadRequest):
                        continue
                marker.touch()
                self.error = ""

        if errors:
            self.error = errors[0].detail
            raise errors[0]

    def _make_notice(self, notice_id: str, run: str) -> Notice:
        """Return the notification that a run waits for approval, with its request and how to decide."""
        directory = self._settings.directory
        subject = f"Run {run} waits for the approval of {self._settings.name}"
        newest_assignment = self._record.assignments(run)[-1].about
        answers = [f"{label}: {text}" for label, text in request_in_words(newest_assignment, directory, self._record)]
        page_command = shlex.join(("murmur", "client", "site", "--dir", str(directory)))
        lines = [subject, "", *answers, "", f"Decide on the site's page: {page_command}"]
        return Notice(notice_id, f"[Murmur] {subject}", "\n".join(lines), {"topic": "approval", "run": run})
