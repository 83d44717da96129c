"""Follows the coordinator to its next address or CA, as soon as they work. See `protocol.moves`."""

from __future__ import annotations

import logging
import math
import secrets
import threading
import time
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from pydantic import BaseModel

from murmur.protocol.errors import MurmurError, NotFound
from murmur.protocol.joining import SYSTEM
from murmur.protocol.moves import CA_NAME, ROUTE, Announcement, AskMove, Move, key_name
from murmur.protocol.system.files import whole_file

from ..identity import load_identity
from ..settings import Settings, change_settings
from .connection import read_certificates
from .requests import Channel, message_json

log = logging.getLogger(__name__)

FILE = "announcement.json"  # in the site's folder
CHECK_S = 3.0
RETRY_S = 300.0  # between two trials of the next address, while the current one works
URGENT_RETRY_S = 10.0  # and while it doesn't


class _Memory(BaseModel):
    """The last verified announcement: its move, and the coordinator's keys."""

    move: Move | None = None
    keys: tuple[str, ...] = ()


class Moving:
    """Asks about a move after each interruption of the link, which includes the renewal of its token."""

    def __init__(self, settings: Settings, link: Channel) -> None:
        self._settings = settings
        self._link = link
        self._file = settings.directory / FILE
        self._url = settings.coordinator
        self._asked_at_interruption = -1
        self._tried_at = -math.inf
        self._logged_problems = set[str]()

    def run(self, stopped: threading.Event) -> None:
        while not stopped.wait(CHECK_S):
            try:
                self.step()
            except (MurmurError, OSError, ValueError) as error:
                self._log_once("cannot follow the coordinator's announcements", str(error))

    def step(self) -> None:
        """Ask for the announcement if that is due, and try the announced move if that is due."""
        if self._link.trouble is None and self._asked_at_interruption != self._link.interruptions:
            self._learn()

        move = self._memory().move
        retry_s = URGENT_RETRY_S if self._link.trouble else RETRY_S
        if move and not self._has_made(move) and time.monotonic() >= self._tried_at + retry_s:
            self._tried_at = time.monotonic()
            if self._works(move):
                self._make(move)

    def _memory(self) -> _Memory:
        return _Memory.model_validate_json(self._file.read_bytes()) if self._file.exists() else _Memory()

    def _learn(self) -> None:
        """Remember the announcement if a known key has signed it. A site that knows no key trusts the first ones."""
        memory = self._memory()
        interruptions = self._link.interruptions
        try:
            announcement, nonce = self._ask(self._link, memory.move)
        except NotFound:  # a coordinator of an earlier release
            self._asked_at_interruption = interruptions
            return
        except MurmurError:  # the agent's polls report it
            return
        self._asked_at_interruption = interruptions

        known_keys = _keys_of_own_ca(self._settings.pinned_ca) or memory.keys or announcement.signatures
        if not any(announcement.is_signed_by(key, nonce) for key in known_keys):
            if announcement.move:
                self._log_once("an announced move is ignored", "the coordinator's key has not signed it")
            return

        learned = _Memory(move=announcement.move, keys=tuple(sorted(announcement.signatures)))
        if learned != memory:
            with whole_file(self._file) as file:
                file.write(learned.model_dump_json().encode())
        if learned.move and learned.move != memory.move:
            log.info("the coordinator announces a move", extra=self._describe(learned.move))
            self._asked_at_interruption = -1  # the next question confirms it
            self._tried_at = -math.inf

    def _ask(self, link: Channel, known: Move | None) -> tuple[Announcement, str]:
        has_moved = known is not None and self._has_made(known)
        question = AskMove(nonce=secrets.token_hex(16), known=known, has_moved=has_moved)
        return link.signed(ROUTE, message_json(question), Announcement, tries=1), question.nonce

    def _has_made(self, move: Move) -> bool:
        pinned_ca = self._settings.pinned_ca
        trusted = read_certificates(pinned_ca) if pinned_ca else SYSTEM
        return httpx.URL(move.url or self._url) == httpx.URL(self._url) and move.ca in ("", trusted)

    def _works(self, move: Move) -> bool:
        """Return whether a coordinator with the announced address and CA accepts this site."""
        settings = self._settings
        with TemporaryDirectory(dir=settings.workdir) as folder:
            trial = Channel(
                move.url or self._url,
                name=settings.name,
                identity=load_identity(settings.key_file),
                ca=_write_ca(move.ca, Path(folder, "ca.pem")) if move.ca else settings.pinned_ca,
                proxy=settings.proxy,
                proxy_ca=settings.proxy_ca_file,
            )
        trial.before_sending = self._link.before_sending
        try:
            with closing(trial):
                self._ask(trial, move)
        except MurmurError as error:
            cause = error.facts.get("step", error.detail)
            self._log_once("the announced address or CA does not work yet", f"{move.url or self._url}: {cause}")
            return False
        return True

    def _make(self, move: Move) -> None:
        """Change the site's files and its link. After a crash in between, the next start makes the move again."""
        if move.url:
            change_settings(self._settings.directory, (), {"coordinator": move.url})
        if move.ca:
            _write_ca(move.ca, self._settings.ca_file)
        self._url = move.url or self._url
        self._link.move_to(self._url, self._settings.pinned_ca)
        log.info("followed the coordinator's move", extra=self._describe(move))

    def _describe(self, move: Move) -> dict[str, str]:
        trust = {"": "unchanged", SYSTEM: "those of this machine"}.get(move.ca, "a new one")
        return {"url": move.url or self._url, "ca": trust}

    def _log_once(self, event: str, why: str) -> None:
        if why not in self._logged_problems:
            self._logged_problems.add(why)
            log.warning(event, extra={"why": why})


def _write_ca(ca: str, path: Path) -> Path | None:
    """Store an announced CA, and return its file. The machine's own CAs have none."""
    if ca == SYSTEM:
        path.unlink(missing_ok=True)
        return None
    with whole_file(path) as file:
        file.write(ca.encode())
    return path


def _keys_of_own_ca(ca_file: Path | None) -> list[str]:
    """Return the key of the coordinator's own CA, if the site trusts that CA."""
    certificates = x509.load_pem_x509_certificates(read_certificates(ca_file).encode()) if ca_file else []
    keys = [ca.public_key() for ca in certificates if ca.subject.rfc4514_string() == f"CN={CA_NAME}"]
    return [key_name(key) for key in keys if isinstance(key, ec.EllipticCurvePublicKey)]
