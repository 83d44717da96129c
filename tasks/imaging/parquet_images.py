"""Images whose files are cells of a Parquet table, as in the data sets of Hugging Face."""

import glob
import json
import re
import tempfile
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from murmur import report_progress
from murmur.protocol.errors import OperatorError
from murmur.tables.files.workbook import cell_text
from murmur.tables.grid import find

from ..options import library
from ..reading.examples import Array, Case
from ..reading.problems import Problems
from ..reading.rows import Row, Rows, with_renamed_column
from ..reading.splits import closest_split
from .image_files import read_image_file
from .pictures import Pictures, Window

FETCH_ROWS = 64  # images that are in memory at a time
IMAGE_TYPE = re.compile(r'BLOB|STRUCT\(.*\bbytes"? BLOB.*\)')  # in duckdb's terms
SHARD = re.compile(r".*-\d+-of-0*([1-9]\d*)")  # as in train-00000-of-00002
NO_CLASS = -1  # the label of a test image whose class is withheld


@dataclass(frozen=True, slots=True)
class PackedImage:
    """A cell with an image: the name of its original file, its table, and that file's bytes, which stay on disk."""

    name: str
    table: Path
    content: Array


def is_parquet(path: Path) -> bool:
    return path.suffix.lower() == ".parquet" and path.is_file()


def read_image_rows(table: Path, file_column: str, is_known: Callable[[str], bool], problems: Problems) -> Rows | None:
    """Return a table's rows with a `PackedImage` in `file_column`, or None if the table only names its files.

    Args:
        table: The Parquet file.
        file_column: The site's name for the column `file`. If the table lacks it, its column of images gets this name.
        is_known: Whether the recipe or the site's options name a label.
        problems: Gets what was assumed.

    Raises:
        OperatorError: The file is damaged, or it is unclear which column has the images.
    """
    with _open(table) as query:
        types = {name: sql_type for name, sql_type, *_ in query("DESCRIBE FROM read_parquet($path)").fetchall()}
        image_column = _choose_image_column(types, file_column, table.name)
        if not image_column:
            return None
        stated_names = _stated_class_names(query)
        cursor = query("FROM read_parquet($path, hive_partitioning = false)")
        rows = _with_images_on_disk(_fetch_rows(cursor, [*types]), image_column, table)

    for column in stated_names.keys() & types.keys():
        _name_classes(rows, column, stated_names[column], is_known, problems)

    by_number = dict[int, Row]()
    for number, row in enumerate(rows, 1):
        by_number[number] = {column: _as_cell(value) for column, value in row.items()}
    return with_renamed_column(Rows(by_number=by_number, columns=[*types]), image_column, file_column)


def with_packed_image(case: Case) -> Case:
    """Return the case of a row whose cell `file` is a `PackedImage`, with that as its `pixels`."""
    image: PackedImage = case.cells["file"]
    name = f"{image.table.name} {case.name}"
    cells = {**case.cells, "file": image.name or name, "row": case.number}  # the original names may repeat
    row = {column: image.name if value is image else value for column, value in case.row.items()}
    return replace(case, name=name, cells=cells, row=row, files=(image.table,), pixels=image.content)


def unpack_pictures(content: Array, window: Window) -> Pictures:
    """Decode the bytes of a `PackedImage`. Raises Unusable as for an image in its own file."""
    with tempfile.NamedTemporaryFile() as file:
        file.write(content.data)
        file.flush()
        return read_image_file(Path(file.name), window)


def is_one_of_several(table: Path) -> bool:
    shard = SHARD.match(table.name)
    return is_parquet(table) and shard is not None and int(shard[1]) > 1


def cases_of_tables(folder: Path, tables: list[Path], read_cases: Callable[[Path], list[Case]]) -> list[Case]:
    """Return the cases of a folder's tables, with the splits that their paths name if some are labelled test data.

    Raises:
        OperatorError: A split is in several folders, which usually are versions of the same images.
    """
    splits = {table: closest_split(table.relative_to(folder).parts) for table in tables}
    if len({(split, table.parent) for table, split in splits.items()}) > len({*splits.values()}):
        raise OperatorError("several folders have Parquet files of the same split: set the option folder to one")

    by_split = defaultdict[str, list[Case]](list)
    for table, split in splits.items():
        by_split[split] += [replace(case, path=table.relative_to(folder).as_posix()) for case in read_cases(table)]
    has_test_labels = any(case.cells.get("label") != "" for case in by_split["test"])

    cases = list[Case]()
    for split, own_cases in by_split.items():
        is_kept = split == "validation" or (has_test_labels and split)
        stated_split = {"split": split} if is_kept and by_split.get("train") else {}
        cases += [replace(case, cells={**stated_split, **case.cells}) for case in own_cases]
    return cases


@contextmanager
def _open(table: Path) -> Generator[Callable[[str], Any]]:
    """Yield a function that runs a query in which $path is the table."""
    duckdb = library("duckdb")
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as connection:  # it downloads nothing
        try:
            yield lambda sql: connection.execute(sql, {"path": glob.escape(str(table.absolute()))})
        except duckdb.Error as error:
            raise OperatorError(f"{table.name} can't be read as Parquet: {error}") from None


def _choose_image_column(types: dict[str, str], file_column: str, table_name: str) -> str:
    columns = [*types]
    with_images = [column for column in columns if IMAGE_TYPE.fullmatch(types[column])]
    if positions := find(columns, file_column):
        column = columns[positions[0]]
        return column if column in with_images else ""
    if file_column != "file" or not with_images:
        return ""

    if len(with_images) == 1:
        return with_images[0]
    if "image" in with_images:
        return "image"
    raise OperatorError(f'{table_name} has images in {", ".join(with_images)}: set columns = {{file = "…"}} to one')


def _stated_class_names(query: Callable[[str], Any]) -> dict[str, list[str]]:
    """Return the names of the classes for each column of their numbers, from the metadata of Hugging Face."""
    metadata = dict(query("SELECT key, value FROM parquet_kv_metadata($path)").fetchall())
    names = dict[str, list[str]]()
    with suppress(KeyError, ValueError):
        for column, feature in json.loads(metadata[b"huggingface"])["info"]["features"].items():
            match feature:
                case {"names": [*stated]} | {"feature": {"names": [*stated]}} | [{"names": [*stated]}]:
                    names[column] = [*map(str, stated)]
                case _:
                    pass
    return names


def _fetch_rows(cursor: Any, columns: list[str]) -> Iterator[dict[str, Any]]:
    while batch := cursor.fetchmany(FETCH_ROWS):
        report_progress()
        yield from (dict(zip(columns, values, strict=True)) for values in batch)


def _with_images_on_disk(rows: Iterator[dict[str, Any]], image_column: str, table: Path) -> list[dict[str, Any]]:
    """Move the images to a temporary file without a name. A row without bytes keeps the path of its file."""
    kept_rows = list[dict[str, Any]]()
    places = dict[int, slice]()
    with tempfile.TemporaryFile() as file:
        for index, row in enumerate(rows):
            value: Any = row[image_column]
            image: dict[str, Any] = value if isinstance(value, dict) else {"bytes": value}
            if content := image["bytes"]:
                start = file.tell()
                places[index] = slice(start, start + file.write(content))
            other_cells = {column: None if _has_bytes(other) else other for column, other in row.items()}
            kept_rows.append(other_cells | {image_column: image.get("path") or ""})

        file.flush()
        contents = np.asarray(np.memmap(file, np.uint8, "r")) if places else np.empty(0)

    for index, place in places.items():
        row = kept_rows[index]
        row[image_column] = PackedImage(row[image_column], table, contents[place])
    return kept_rows


def _name_classes(
    rows: list[dict[str, Any]], column: str, names: list[str], is_known: Callable[[str], bool], problems: Problems
) -> None:
    """Replace the numbers of classes by their names, unless the recipe or `label_map` has the numbers."""
    numbers = map(str, range(len(names)))
    keeps_numbers = any(is_known(number) and number not in names for number in numbers)
    labels: dict[Any, str] = {NO_CLASS: ""}
    if not keeps_numbers:
        labels |= dict(enumerate(names))
        problems.assume("numbers of classes are read as the names that the Parquet file has for them")

    for row in rows:
        value: Any = row[column]
        if isinstance(value, list):
            row[column] = [labels.get(number, number) for number in value]
        else:
            row[column] = labels.get(value, value)


def _has_bytes(value: Any) -> bool:
    return isinstance(value, bytes) or (isinstance(value, dict) and "bytes" in value)


def _as_cell(value: Any) -> Any:
    return value if isinstance(value, PackedImage | list) else cell_text(value)
