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
from murmur.tables.read import column_positions, read_table

from .options import Options

log = logging.getLogger(__name__)
Rows = dict[int, dict[str, Any]]  # by their number in the file


class RowFiles(Options):
    """The options and splits of a task whose examples are the rows of a site's files.

    Attributes:
        file: The table or JSON file.
        test_file: The test data, if it is in a separate file.
        test_share: The share of `file` that is held out if there is no `test_file`.
        person: A column. Rows with the same value in it stay in one split. Without it, rows with the same text do.
    """

    file: str = ""
    test_file: str = ""
    test_share: float = Field(default=0.2, ge=0, lt=1)
    person: str = ""

    def columns(self) -> tuple[str, ...]:
        """Return the columns that a table must have."""
        raise NotImplementedError

    def text_of(self, number: int, row: dict[str, Any]) -> str:
        """Return the model's input in a row, by which duplicates are found."""
        raise NotImplementedError

    def rows(self, split: str) -> Rows:
        """Return the rows of "train" or "test". Other splits are empty.

        Raises:
            OperatorError: The two files share a text or person, which would make test results too good.
        """
        if not self.file:
            raise OperatorError("name the site's data with the task's option file").without_data()
        return self._splits[split] if split in ("train", "test") else {}

    def people(self, split: str) -> dict[int, str]:
        """Return the person of each row, by its number. Without the option `person`, each row is another person."""
        rows = self.rows(split)
        if not self.person:
            return {number: str(number) for number in rows}
        return {number: cell(number, row, self.person) for number, row in rows.items()}

    def findings(self, show: bool) -> Iterator[CheckResult]:
        """Yield warnings for what the table reader left out or assumed, and for texts that are in both splits.

        They are lines of `murmur client check`. `show` allows quoting the data, which this method never does.
        """
        for file in (self.file, self.test_file):
            path = Path(file)
            if not file or _is_json(path):
                continue
            for note in read_table(path, self.columns()).notes:
                yield CheckResult("table", "yellow", f"{path.name}: {note}", "correct the file if that is wrong")

        # If rows are split by person, different people can still have the same text.
        train_texts = {self._normalized_text(number, row) for number, row in self.rows("train").items()}
        test_rows = self.rows("test")
        copies = [number for number, row in test_rows.items() if self._normalized_text(number, row) in train_texts]
        if copies:
            problem = (
                f"{len(copies):,} of {len(test_rows):,} test rows have a text of the training data, "
                f"first row {copies[0]}"
            )
            yield CheckResult("splits", "yellow", problem, "remove copies, or the test's results will be too good")

    @cached_property
    def _splits(self) -> dict[str, Rows]:
        """The rows of "train" and "test": those of the two files, or those of one file divided by a hash."""
        columns = self.columns()
        if self.person:
            columns = (*columns, self.person)
        rows = read_rows(Path(self.file), columns)

        if not self.test_file:
            test_rows = {number: row for number, row in rows.items() if self._split_hash(number, row) < self.test_share}
            train_rows = {number: row for number, row in rows.items() if number not in test_rows}
            return {"train": train_rows, "test": test_rows}

        test_rows = read_rows(Path(self.test_file), columns)
        train_hashes = {self._split_hash(number, row) for number, row in rows.items()}
        overlap = [number for number, row in test_rows.items() if self._split_hash(number, row) in train_hashes]
        if overlap:
            raise OperatorError(
                f"{len(overlap)} test rows have a text or person of the training data, first row {overlap[0]}: "
                "remove them"
            )
        return {"train": rows, "test": test_rows}

    def _split_hash(self, number: int, row: dict[str, Any]) -> float:
        """Hash a row's person, or else its text, to [0, 1). The number doesn't change when rows are added or sorted."""
        key = cell(number, row, self.person) if self.person else self._normalized_text(number, row)
        return int.from_bytes(hashlib.sha256(key.encode()).digest()[:8]) / 2**64

    def _normalized_text(self, number: int, row: dict[str, Any]) -> str:
        return " ".join(self.text_of(number, row).casefold().split())


def read_rows(path: Path, columns: Sequence[str]) -> Rows:
    """Read all rows of a JSON file, a JSON Lines file or a table, by their number in the file.

    Args:
        path: The file.
        columns: The columns that a table must have, in any spelling. JSON files are not checked for them.

    Raises:
        OperatorError: The file is missing, empty or malformed, or a table lacks a column.
    """
    if not path.is_file():
        raise OperatorError(f"there is no file {path}: correct the task's options")
    if _is_json(path):
        if rows := _json_rows(path):
            return rows
        raise OperatorError(f"{path.name} is empty")

    # `whole` also returns the other columns. `table.rows` has the rows' numbers.
    table = read_table(path, columns, whole=True)
    for note in table.notes:
        log.warning("%s: %s", path.name, note)

    # The requested columns get the caller's spelling. The others keep the table's.
    requested_names = {position: name for name, position in column_positions(path, table.header_names, columns).items()}
    names = [requested_names.get(position, name) for position, name in enumerate(table.columns)]
    numbered_rows = zip(table.rows, *table.columns.values(), strict=True)
    return {number: dict(zip(names, cells, strict=True)) for number, *cells in numbered_rows}


def as_table(rows: Rows) -> list[Sequence[Any]]:
    """Return a header with the columns of all rows, followed by the rows. The first column is the row's number."""
    names = list(dict.fromkeys(name for row in rows.values() for name in row))
    table: list[Sequence[Any]] = [("row", *names)]
    for number, row in rows.items():
        cells = [row.get(name, "") for name in names]
        table.append((number, *cells))
    return table


def cell(number: int, row: dict[str, Any], column: str) -> str:
    """Return a row's value as text. Raises OperatorError, with the row's `number`, if it is missing or empty."""
    if column not in row:
        raise OperatorError(f"row {number} has no {column!r}, only {', '.join(row)}: name one of these in the options")
    value = row[column]
    if isinstance(value, float) and value.is_integer():  # pandas writes the label 1 as 1.0
        value = int(value)
    if not isinstance(value, str | int) or not str(value).strip():
        raise OperatorError(f"row {number} has no text in {column!r}: fill it in, or remove the row")
    return str(value).strip()


def _is_json(path: Path) -> bool:
    return Path(path.name.lower().removesuffix(".gz")).suffix in (".json", ".jsonl", ".ndjson")


def _json_rows(path: Path) -> Rows:
    """Read a file, possibly gzipped, with one JSON object on each line or one list of objects. Rows count from 1."""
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
