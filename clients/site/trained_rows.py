"""The rows on which this site has trained, and the columns that it has summed, as a part of its record."""

import json
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from murmur.protocol.row_hashes import Rows
from murmur.protocol.site_code import name_of_data

from .record import Record


class Selection(NamedTuple):
    """The rows of a run.

    Attributes:
        digest: That of the rows which it trains on.
        left_out: The places of the others in the site's data.
    """

    digest: str = ""
    left_out: tuple[int, ...] = ()


class TrainedRows:
    """Keeps each set of rows once. A deleted run's rows stay, because somebody may have its models."""

    def __init__(self, record: Record) -> None:
        self._file = record.file

    def add(self, run: str, rows: Rows, left_out: Sequence[int], *, is_protected: bool) -> Selection:
        """Record that a run is about to train on these rows. Unless it `is_protected`, only evaluations use them."""
        selection = Selection(rows.digest, tuple(left_out))
        with self._file.write() as sql:
            sql.execute("INSERT OR IGNORE INTO row_set VALUES (?, ?, ?)", (selection.digest, *rows))
            row = (run, selection.digest, json.dumps(selection.left_out), is_protected)
            sql.execute("INSERT OR REPLACE INTO run_rows VALUES (?, ?, ?, ?)", row)
        return selection

    def selection_of(self, run: str) -> Selection:
        """Return a run's newest selection; an empty one if it has not trained."""
        rows = self._file.read("SELECT digest, left_out FROM run_rows WHERE run = ? ORDER BY rowid DESC LIMIT 1", run)
        return Selection(rows[0][0], tuple(json.loads(rows[0][1]))) if rows else Selection()

    def newest_run(self) -> str:
        """Return the run whose rows were recorded last; "" before the first."""
        rows = self._file.read("SELECT run FROM run_rows ORDER BY rowid DESC LIMIT 1")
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
        """Return the name of a run's newest rows; "" if they have none."""
        query = "SELECT first_run, number FROM data_name WHERE digest = ?"
        names = self._file.read(query, self.selection_of(run).digest)
        return name_of_data(*names[0]) if names else ""

    def of_size(self, fewest: int, most: int) -> list[Rows]:
        """Return the protected sets with so many hashes, the newest first. Two tasks may read one table."""
        query = (
            "SELECT examples, hashes FROM row_set WHERE length(hashes) BETWEEN ? AND ? "
            "AND digest IN (SELECT digest FROM run_rows WHERE is_protected) ORDER BY rowid DESC"
        )
        return [Rows(*row) for row in self._file.read(query, 8 * max(fewest, 1), 8 * most)]

    def of_runs(self, runs: Iterable[str]) -> Iterator[Rows]:
        """Yield the sets that have trained these runs. Their `examples` include the rows that were left out."""
        query = "SELECT examples, hashes, left_out FROM run_rows JOIN row_set USING (digest) WHERE run = ?"
        for examples, hashes, left_out in {row for run in runs for row in self._file.read(query, run)}:
            yield Rows(examples + len(json.loads(left_out)), hashes)

    def summed_columns(self, task: str) -> str:
        """Return those of a task's shared values as JSON; "" if they are unknown."""
        rows = self._file.read("SELECT columns FROM summed_columns WHERE task = ?", task)
        return rows[0][0] if rows else ""

    def keep_columns(self, task: str, columns: str) -> None:
        with self._file.write() as sql:
            sql.execute("INSERT OR REPLACE INTO summed_columns VALUES (?, ?)", (task, columns))
