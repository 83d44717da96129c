"""The rows of a site's table or JSON file, divided into training and test data."""

from __future__ import annotations

import gzip
import hashlib
import json
import logging
from codecs import BOM_UTF8
from collections.abc import Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from pydantic import Field

from murmur import CheckResult
from murmur.protocol.errors import OperatorError
from murmur.tables.read import places, read_table

from .options import Options

log = logging.getLogger(__name__)
Rows = dict[int, dict[str, Any]]  # by their number in the file


class RowFiles(Options):
    """A site's files. Without `test_file`, `test_share` of `file` is held out.

    person: a column; rows with the same value in it stay in one split, as rows with the same text do otherwise.
    """

    file: str = ""
    test_file: str = ""
    test_share: float = Field(default=0.2, ge=0, lt=1)
    person: str = ""

    def columns(self) -> tuple[str, ...]:
        """The columns that a table must have."""
        raise NotImplementedError

    def text_of(self, number: int, row: dict[str, Any]) -> str:
        """The model's input, by which duplicates are found."""
        raise NotImplementedError

    def rows(self, split: str) -> Rows:
        """Raises OperatorError if the two files share a text or person, because test results would be too good."""
        if not self.file:
            raise OperatorError("name the site's data with the task's option file").without_data()
        return self._splits[split] if split in ("train", "test") else {}

    def people(self, split: str) -> dict[int, str]:
        """The person of each row. Without the option, each row is another one."""
        return {n: cell(n, row, self.person) if self.person else str(n) for n, row in self.rows(split).items()}

    def findings(self, show: bool) -> Iterator[CheckResult]:
        """What the reader of tables left out or assumed, and texts of different people that are in both splits."""
        for path in map(Path, filter(None, (self.file, self.test_file))):
            for note in read_table(path, self.columns()).notes if not _is_json(path) else ():
                yield CheckResult("table", "yellow", f"{path.name}: {note}", "correct the file if that is wrong")
        trained = {self._plain(*row) for row in self.rows("train").items()}
        test = self.rows("test")
        if both := [number for number, row in test.items() if self._plain(number, row) in trained]:
            problem = f"{len(both):,} of {len(test):,} test rows have a text of the training data, first row {both[0]}"
            yield CheckResult("splits", "yellow", problem, "remove copies, or the test's results will be too good")

    @cached_property
    def _splits(self) -> dict[str, Rows]:
        columns = (*self.columns(), *filter(None, [self.person]))
        rows = read_rows(Path(self.file), columns)
        if not self.test_file:
            test = {n: row for n, row in rows.items() if self._draw(n, row) < self.test_share}
            return {"train": {n: row for n, row in rows.items() if n not in test}, "test": test}
        test = read_rows(Path(self.test_file), columns)
        trained = {self._draw(n, row) for n, row in rows.items()}
        if both := [n for n, row in test.items() if self._draw(n, row) in trained]:
            raise OperatorError(
                f"{len(both)} test rows have a text or person of the training data, first row {both[0]}: remove them"
            )
        return {"train": rows, "test": test}

    def _draw(self, number: int, row: dict[str, Any]) -> float:
        """A number in [0, 1) that does not change when rows are added or sorted."""
        key = cell(number, row, self.person) if self.person else self._plain(number, row)
        return int.from_bytes(hashlib.sha256(key.encode()).digest()[:8]) / 2**64

    def _plain(self, number: int, row: dict[str, Any]) -> str:
        return " ".join(self.text_of(number, row).casefold().split())


def read_rows(path: Path, columns: Sequence[str]) -> Rows:
    """All rows of a JSON or JSON Lines file, or of a table. columns: those that a table must have, in any spelling."""
    if not path.is_file():
        raise OperatorError(f"there is no file {path}: correct the task's options")
    if _is_json(path):
        if rows := _json_rows(path):
            return rows
        raise OperatorError(f"{path.name} is empty")
    table = read_table(path, columns, whole=True)
    for note in table.notes:
        log.warning("%s: %s", path.name, note)
    spelled = {at: name for name, at in places(path, table.there, columns).items()}
    names = [spelled.get(at, name) for at, name in enumerate(table.columns)]
    lines = zip(table.rows, *table.columns.values(), strict=True)
    return {number: dict(zip(names, cells, strict=True)) for number, *cells in lines}


def as_table(rows: Rows) -> list[Sequence[Any]]:
    """A header, and each row with its number."""
    names = [*dict.fromkeys(name for row in rows.values() for name in row)]
    return [("row", *names), *((number, *(row.get(name, "") for name in names)) for number, row in rows.items())]


def cell(number: int, row: dict[str, Any], column: str) -> str:
    """A value as text; raises OperatorError if it is empty."""
    if column not in row:
        raise OperatorError(f"row {number} has no {column!r}, only {', '.join(row)}: name one of these in the options")
    value = row[column]
    value = int(value) if isinstance(value, float) and value.is_integer() else value  # as pandas writes labels
    if not isinstance(value, str | int) or not str(value).strip():
        raise OperatorError(f"row {number} has no text in {column!r}: fill it in, or remove the row")
    return str(value).strip()


def _is_json(path: Path) -> bool:
    return Path(path.name.lower().removesuffix(".gz")).suffix in (".json", ".jsonl", ".ndjson")


def _json_rows(path: Path) -> Rows:
    """One object on each line, or one list of objects."""
    content = gzip.decompress(path.read_bytes()) if path.suffix.lower() == ".gz" else path.read_bytes()
    if content.removeprefix(BOM_UTF8).lstrip().startswith(b"["):
        try:
            return {number: {**row} for number, row in enumerate(json.loads(content), 1)}
        except (ValueError, TypeError) as error:
            raise OperatorError(f"{path.name} is not a JSON list of objects in UTF-8: {error}") from None
    rows: Rows = {}
    for number, line in enumerate(content.splitlines(), 1):
        if line.strip():
            try:
                rows[number] = {**json.loads(line)}
            except (ValueError, TypeError):
                raise OperatorError(f"line {number} of {path.name} is not a JSON object in UTF-8") from None
    return rows
