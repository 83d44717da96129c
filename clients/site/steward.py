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

LOOK_S = 1.0
RETRY_S = 30.0


class Steward:
    """error: why the last notification was not delivered."""

    def __init__(self, settings: Settings, record: Record) -> None:
        self._settings = settings
        self._record = record
        self._folder = settings.directory / FOLDER
        self.error = ""

    def run(self, link: Link, stopped: threading.Event) -> None:
        """Handle each change of the record until `stopped` is set. A new request ends the pause after an error."""
        handled = None
        tried = None
        retry_at = 0.0
        while not stopped.wait(LOOK_S):
            try:
                if (version := self._record.version()) == handled:
                    continue
                if (consents := self._record.consents()) != tried or time.monotonic() >= retry_at:
                    tried, retry_at = consents, time.monotonic() + RETRY_S
                    self.describe_runs(link)
                    self.notify()
                    handled, retry_at = version, 0.0
            except (MurmurError, OSError) as error:
                log.debug("requests not handled, retrying", extra={"why": str(error)})

    def describe_runs(self, link: Link) -> None:
        """Store the description of each new run. It never changes, so it shows what a decision was based on."""
        for run in (requests.last.about.run for requests in self._record.runs()):
            if stored_request(self._settings.directory, run) is None:
                try:
                    request = link.run_request(run)
                except NotFound:
                    request = RunRequest()
                self._folder.mkdir(exist_ok=True)
                write_json(self._folder / f"{run}.json", request.model_dump())

    def notify(self) -> None:
        """Send each open request to each destination once; raises Unavailable if one has to be tried again."""
        settings = self._settings
        errors = list[MurmurError]()
        destinations = {"webhook": settings.site.webhook, "email": settings.site.email}
        for consent in (c for c in self._record.consents() if c.state == "waiting"):
            id = f"{consent.run}.{sha256_hex(f'{consent.terms}{consent.asked_at}'.encode())[:12]}"
            for kind, destination in destinations.items():
                if destination and not (sent := self._folder / f"{id}.{kind}").exists():
                    try:
                        destination.send(self._notice(id, consent.run))
                    except MurmurError as error:
                        log.warning(
                            "the data steward was not notified", extra={"run": consent.run, "why": error.detail}
                        )
                        errors.append(error)
                        if not isinstance(error, BadRequest):
                            continue
                    sent.touch()
                    self.error = ""
        for error in errors:
            self.error = error.detail
            raise error

    def _notice(self, id: str, run: str) -> Notice:
        directory = self._settings.directory
        subject = f"Run {run} waits for the approval of {self._settings.name}"
        words = request_in_words(self._record.assignments(run)[-1].about, directory, self._record)
        page = shlex.join(("murmur", "client", "site", "--dir", str(directory)))
        lines = [subject, "", *(f"{label}: {text}" for label, text in words), "", f"Decide on the site's page: {page}"]
        return Notice(id, f"[Murmur] {subject}", "\n".join(lines), {"topic": "approval", "run": run})
