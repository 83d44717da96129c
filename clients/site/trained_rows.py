"""The rows that this site's runs have used, and the columns that it has summed, as a part of its record."""

import json
from collections.abc import Iterable, Iterator
from enum import StrEnum, auto
from typing import NamedTuple

from murmur.protocol.row_hashes import TRAIN, Rows
from murmur.protocol.site_code import name_after_run

from .record import Record

_ROWS = "examples, hashes, coalesce(owners, x'')"
_ROW_SETS = "row_set LEFT JOIN row_owners USING (digest)"


class Protection(StrEnum):
    """How a run's rows are kept from showing a few people."""

    NONE = auto()  # the run has no masks, or has noise instead
    HASHED = auto()
    COUNTED = auto()  # a corrected row goes unnoticed
    WITHHELD = auto()  # the run gets no metrics from these test rows
    UNKNOWN = auto()  # Murmur can't find them


class Selection(NamedTuple):
    """The rows of one split in a run.

    Attributes:
        digest: That of the rows which it uses.
        left_out: The places of the others in the site's data.
    """

    digest: str = ""
    left_out: tuple[int, ...] = ()
    protection: Protection = Protection.NONE


class TrainedRows:
    """Keeps each set of rows once. A deleted run's rows stay, because somebody may have its models."""

    def __init__(self, record: Record) -> None:
        self._file = record.file

    def add(self, run: str, task: str, split: str, rows: Rows, selection: Selection) -> None:
        """Record that a run has used these rows, before anything of it leaves the site."""
        with self._file.write() as sql:
            sql.execute("INSERT OR IGNORE INTO row_set VALUES (?, ?, ?)", (rows.digest, rows.examples, rows.content))
            if rows.owners:
                sql.execute("INSERT OR IGNORE INTO row_owners VALUES (?, ?)", (rows.digest, rows.owners))
            row = (run, task, split, selection.digest, json.dumps(selection.left_out), selection.protection)
            sql.execute("INSERT OR REPLACE INTO used_rows VALUES (?, ?, ?, ?, ?, ?)", row)

    def selections_of(self, run: str) -> dict[str, Selection]:
        """Return a run's newest selection of each split that it has used."""
        query = "SELECT split, digest, left_out, protection FROM used_rows WHERE run = ? ORDER BY rowid"
        return {
            split: Selection(digest, tuple(json.loads(left_out)), Protection(protection))
            for split, digest, left_out, protection in self._file.read(query, run)
        }

    def is_unprotected(self, run: str) -> bool:
        """Return whether a masked run has rows of which a few could change unnoticed."""
        return any(
            each.protection in (Protection.COUNTED, Protection.UNKNOWN) for each in self.selections_of(run).values()
        )

    def newest_run(self) -> str:
        """Return the run whose training rows were recorded last; "" before the first."""
        rows = self._file.read("SELECT run FROM used_rows WHERE split = ? ORDER BY rowid DESC LIMIT 1", TRAIN)
        return rows[0][0] if rows else ""

    def give_name(self, digest: str, run: str) -> None:
        """Name a set after a run that has trained on it, unless it has a name, or its rows were only counted."""
        statement = (
            "INSERT OR IGNORE INTO data_name "
            "SELECT digest, ?1, (SELECT count(*) + 1 FROM data_name WHERE first_run = ?1) "
            "FROM row_set WHERE digest = ?2 AND length(hashes)"
        )
        with self._file.write() as sql:
            sql.execute(statement, (run, digest))

    def name_of(self, run: str) -> str:
        """Return the name of a run's newest training rows; "" if they have none."""
        query = "SELECT first_run, number FROM data_name WHERE digest = ?"
        names = self._file.read(query, self.selections_of(run).get(TRAIN, Selection()).digest)
        return name_after_run(*names[0]) if names else ""

    def has_only_failed_before(self, run: str, task: str) -> bool:
        """Return whether an earlier run of the task has failed here, and none has given its rows a name."""
        failed = "SELECT 1 FROM asked WHERE state = 'failed' AND run NOT LIKE ?1 || '%' AND about ->> 'task' = ?2"
        named = "SELECT 1 FROM data_name JOIN used_rows USING (digest) WHERE first_run != ?1 AND task = ?2"
        return not self._file.read(f"{named} LIMIT 1", run, task) and bool(
            self._file.read(f"{failed} LIMIT 1", run, task)
        )

    def of_size(self, sizes: range, split: str, task: str | None = None) -> list[Rows]:
        """Return the protected sets with such a number of rows, the newest first.

        Without a task, they are of all tasks and all splits of the same kind, because two may read one table.
        """
        same_use = "(split = 'train') = (?3 = 'train') AND ?4 IS NULL" if task is None else "split = ?3 AND task = ?4"
        query = (
            f"SELECT {_ROWS} FROM {_ROW_SETS} WHERE examples BETWEEN ?1 AND ?2 AND digest IN "
            f"(SELECT digest FROM used_rows WHERE protection IN ('hashed', 'counted') AND {same_use}) "
            "ORDER BY row_set.rowid DESC"
        )
        return [Rows(*row) for row in self._file.read(query, sizes[0], sizes[-1], split, task)]

    def of_other_splits(self, split: str, task: str) -> list[Rows]:
        """Return the newest sets of a task's other splits."""
        query = (
            f"SELECT {_ROWS} FROM {_ROW_SETS} WHERE digest IN "
            "(SELECT digest FROM used_rows WHERE split != ? AND task = ?) ORDER BY row_set.rowid DESC LIMIT 10"
        )
        return [Rows(*row) for row in self._file.read(query, split, task)]

    def of_runs(self, runs: Iterable[str]) -> Iterator[Rows]:
        """Yield the sets that have trained these runs. Their `examples` include the rows that were left out."""
        query = (
            "SELECT examples, hashes, left_out FROM used_rows JOIN row_set USING (digest) WHERE run = ? AND split = ?"
        )
        for examples, hashes, left_out in {row for run in runs for row in self._file.read(query, run, TRAIN)}:
            yield Rows(examples + len(json.loads(left_out)), hashes)

    def summed_columns(self, task: str) -> str:
        """Return those of a task's shared values as JSON; "" if they are unknown."""
        rows = self._file.read("SELECT columns FROM summed_columns WHERE task = ?", task)
        return rows[0][0] if rows else ""

    def keep_columns(self, task: str, columns: str) -> None:
        with self._file.write() as sql:
            sql.execute("INSERT OR REPLACE INTO summed_columns VALUES (?, ?)", (task, columns))
