"""Follows the coordinator to its next address or CA, as soon as they work. See `protocol.moves`."""

import logging
import math
import secrets
import threading
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

import httpx
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from pydantic import BaseModel

from murmur.protocol.errors import MurmurError, OperatorError
from murmur.protocol.joining import SYSTEM
from murmur.protocol.moves import CA_NAME, ROUTE, Announcement, AskMove, Move, key_name
from murmur.protocol.system.files import whole_file

from ..identity import load_identity
from ..settings import Settings, change_settings, variables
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
        try:
            return _Memory.model_validate_json(self._file.read_bytes())
        except FileNotFoundError:
            return _Memory()
        except ValueError:
            raise OperatorError(f"{self._file} is damaged: delete it") from None

    def _trusted_ca(self) -> str:
        """Return what the site trusts now, in the form of `Move.ca`."""
        pinned_ca = self._settings.pinned_ca
        return read_certificates(pinned_ca) if pinned_ca else SYSTEM

    def _known_keys(self) -> Sequence[str]:
        return _keys_of_own_ca(self._trusted_ca()) or self._memory().keys

    def _learn(self) -> None:
        """Remember the announcement if a known key has signed it. A site that knows no key trusts the first ones."""
        memory = self._memory()
        interruptions = self._link.interruptions
        try:
            announcement, nonce = self._ask(self._link, memory.move)
        except MurmurError:  # the agent's polls report it
            return
        self._asked_at_interruption = interruptions

        move = announcement.whereabouts.move
        if not announcement.is_signed_by(self._known_keys() or announcement.signatures, nonce):
            if move:
                self._log_once("an announced move is ignored", "the coordinator's key has not signed it")
            return

        if move is None and memory.move and not self._has_made(memory.move) and self._works(memory.move):
            self._make(memory.move)  # its announcement has ended because it has happened

        learned = _Memory(move=move, keys=tuple(sorted(announcement.signatures)))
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
        return httpx.URL(move.url or self._url) == httpx.URL(self._url) and move.ca in ("", self._trusted_ca())

    def _works(self, move: Move) -> bool:
        """Return whether the coordinator answers with the announced address and CA."""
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
                answer, nonce = self._ask(trial, move)
        except MurmurError as error:
            cause = error.facts.get("step", error.detail)
        else:
            cause = self._why_unconfirmed(move, answer, nonce)
        if cause:
            level = logging.WARNING if self._link.trouble else logging.INFO  # before the move, this is expected
            self._log_once("the announced address or CA does not work yet", f"{move.url or self._url}: {cause}", level)
        return not cause

    def _why_unconfirmed(self, move: Move, answer: Announcement, nonce: str) -> str:
        """Return why the answer from the announced address does not confirm a move, or ""."""
        next_keys = _keys_of_own_ca(move.ca)
        whereabouts = answer.whereabouts
        if not answer.is_signed_by(next_keys or self._known_keys(), nonce):
            return "the expected key has not signed its answer"
        if move.ca and whereabouts.has_own_ca != bool(next_keys):
            return "the coordinator has not changed its certificate"
        if move.url and whereabouts.move != move and urlsplit(move.url).hostname not in whereabouts.hosts:
            return "the coordinator does not have this name"
        return ""

    def _make(self, move: Move) -> None:
        """Change the site's files and its link. After a crash in between, the next start makes the move again."""
        if move.url:
            change_settings(self._settings.directory, (), {"coordinator": move.url})
        if move.ca:
            _write_ca(move.ca, self._settings.ca_file)
        self._url = move.url or self._url
        self._link.move_to(self._url, self._settings.pinned_ca)
        log.info("followed the coordinator's move", extra=self._describe(move))
        if move.url and "coordinator" in variables():
            log.warning("change MURMUR_CLIENT_COORDINATOR before the next start", extra={"url": move.url})

    def _describe(self, move: Move) -> dict[str, str]:
        trust = {"": "unchanged", SYSTEM: "those of this machine"}.get(move.ca, "a new one")
        return {"url": move.url or self._url, "ca": trust}

    def _log_once(self, event: str, why: str, level: int = logging.WARNING) -> None:
        if why not in self._logged_problems:
            self._logged_problems.add(why)
            log.log(level, event, extra={"why": why})


def _write_ca(ca: str, path: Path) -> Path | None:
    """Store an announced CA, and return its file. The machine's own CAs have none."""
    if ca == SYSTEM:
        path.unlink(missing_ok=True)
        return None
    with whole_file(path) as file:
        file.write(ca.encode())
    return path


def _keys_of_own_ca(ca: str) -> list[str]:
    """Return the key in a `Move.ca`, if that is a coordinator's own CA."""
    roots = [] if ca in ("", SYSTEM) else x509.load_pem_x509_certificates(ca.encode())
    keys = [root.public_key() for root in roots if root.subject.rfc4514_string() == f"CN={CA_NAME}"]
    return [key_name(key) for key in keys if isinstance(key, ec.EllipticCurvePublicKey)]
