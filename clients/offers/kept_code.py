"""The code and the options with which this site has trained, so that it can evaluate each model with its own.

Offered code is in the site's record anyway. Installed files are copied there in the same form, and staff withdraw them
as they deny an offer. The record also has each further module and settings file that a script has loaded.
"""

import json
import logging
import tokenize
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from murmur.engine.task.task_code import code_files, task_code
from murmur.protocol.encoding import sha256_hex
from murmur.protocol.offers import Offer
from murmur.protocol.site_code import name_after_run
from murmur.protocol.task_references import FLOWER, split_reference

from ..settings import Settings, TaskEntry
from ..site.record import Record
from .decisions import ReceivedOffer, SiteOffers

log = logging.getLogger(__name__)


class Trained(NamedTuple):
    """How this site has trained a run, from some round on.

    Attributes:
        code: As "SHA256:Class".
        options: Those of the site's settings.
        run_options: The recipe's `code_options`.
        reference: That of its task at the time; empty in the records of release 0.7.0.
        files: The SHA-256 of each file that a script has loaded, by its path from the script's folder.
    """

    code: str
    options: Mapping[str, Any]
    run_options: Mapping[str, Any]
    examples: int
    reference: str = ""
    files: Mapping[str, str] = {}


class SiteCode:
    """What a site needs to find the code of its models.

    Attributes:
        offers: The part of the record with offered code and the decisions about it.
        kept_code: The part of the record with the code and the options of the site's models.
    """

    def __init__(self, settings: Settings, record: Record) -> None:
        self.settings = settings
        self.offers = SiteOffers(record)
        self.kept_code = KeptCode(record, self.offers)


class KeptCode:
    """Reads and writes these in a site's record."""

    def __init__(self, record: Record, offers: SiteOffers) -> None:
        self._record = record
        self._offers = offers
        self._seen = set[tuple[str, str]]()

    def keep_files(self, task: str, entry: TaskEntry) -> None:
        """Copy an installed task's files, unless they are kept already. Packages and Flower apps are not copied."""
        is_file = split_reference(entry.reference)[0].endswith(".py") and not entry.reference.startswith(FLOWER)
        code = task_code(entry.reference) if is_file else ""
        if not code or (task, code) in self._seen:
            return
        try:
            files = _as_offer(task, entry.reference)
        except (OSError, SyntaxError, ValueError) as error:
            log.warning("this code can't be kept for later evaluations", extra={"task": task, "why": str(error)})
        else:
            if task_code(entry.reference) != code:  # somebody is editing it
                return
            self._offers.add_installed(files, code)
        self._seen.add((task, code))

    def files_of(self, task: str, code: str) -> ReceivedOffer | None:
        """Return the copy of an installed task's code, if there is one."""
        rows = self._record.file.read("SELECT sha256 FROM installed_code WHERE task = ? AND code = ?", task, code)
        return self._offers.find(rows[0][0]) if rows else None

    def keep_loaded(self, texts: Mapping[str, str], run: str, round_n: int) -> dict[str, str]:
        """Copy the files that a script has loaded, and return their hashes. A new content is named after this run."""
        contents = {name: text.encode(errors="surrogateescape") for name, text in texts.items()}
        digests = {name: sha256_hex(content) for name, content in contents.items()}
        for name, digest in digests.items():
            if not self.first_use_of(name, digest):
                with self._record.file.write() as sql:
                    row = (name, digest, name_after_run(run, round_n), contents[name])
                    sql.execute("INSERT OR IGNORE INTO loaded_file VALUES (?, ?, ?, ?)", row)
        return digests

    def first_use_of(self, name: str, digest: str) -> str:
        rows = self._record.file.read("SELECT first_use FROM loaded_file WHERE name = ? AND digest = ?", name, digest)
        return rows[0][0] if rows else ""

    def content_of(self, name: str, digest: str) -> bytes:
        rows = self._record.file.read("SELECT content FROM loaded_file WHERE name = ? AND digest = ?", name, digest)
        return rows[0][0]

    def note(self, task: str, run: str, round_n: int, trained: Trained) -> None:
        """Record how a round was trained, if that differs from the run's earlier ones."""
        options = json.dumps([trained.options, trained.run_options, trained.reference, trained.files], default=str)
        if self.of_version(run, round_n) == _trained(trained.code, options, trained.examples):
            return
        with self._record.file.write() as sql:
            row = (run, round_n, task, trained.code, options, trained.examples)
            sql.execute("INSERT OR REPLACE INTO trained VALUES (?, ?, ?, ?, ?, ?)", row)

    def of_version(self, run: str, version: int) -> Trained | None:
        """Return how the site has last trained towards a version; None if it has not."""
        query = "SELECT code, options, examples FROM trained WHERE run = ? AND round <= ? ORDER BY round"
        rows = self._record.file.read(query, run, max(version, 1))
        return _trained(*rows[-1]) if rows else None

    def task_of(self, run: str) -> str:
        """Return the task of a run that the site has trained."""
        return self._record.file.read("SELECT task FROM trained WHERE run = ?", run)[0][0]

    def recent_examples(self, task: str, run: str) -> int:
        """Return the most training examples that a task has had in this run and in the one before it."""
        query = (
            "SELECT examples FROM trained WHERE task = ?1 AND run IN "
            "(?2, (SELECT run FROM trained WHERE task = ?1 AND run != ?2 ORDER BY rowid DESC LIMIT 1))"
        )
        return max((examples for (examples,) in self._record.file.read(query, task, run)), default=0)


def _trained(code: str, options: str, examples: int) -> Trained:
    own_options, run_options, *loaded = json.loads(options)
    return Trained(code, own_options, run_options, examples, *loaded)


def _as_offer(task: str, reference: str) -> Offer:
    """Raises ValueError if the files exceed the limits of an offer."""
    source, name = split_reference(reference)
    main_file = Path(source).resolve()
    files: dict[str, str] = {}
    for path in code_files(reference):
        with tokenize.open(path) as file:
            files[path.relative_to(main_file.parent).as_posix()] = file.read()
    return Offer(task=task, reference=f"{main_file.name}:{name}", files=files)
