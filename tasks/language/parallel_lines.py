"""A file with a text on each line, beside a file with each line's label."""

import os
import re
from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.tables.files.formats import format_of

from ..reading.rows import Row, Rows, is_json
from ..reading.splits import SPELLINGS
from .labelled_lines import lines_of

TABLE_SUFFIX = re.compile(r"\.[ct]sv(\.gz)?$", re.IGNORECASE)
SPLIT_WORD = re.compile(rf"(?<![a-z])({'|'.join(SPELLINGS)})(?![a-z])", re.IGNORECASE)


def find_label_file(text_file: Path, name: str) -> Path | None:
    """Return the file `name`, from the folder of the texts or from the current one. A table has a column instead."""
    if not text_file.is_file() or TABLE_SUFFIX.search(text_file.name) or is_json(text_file) or format_of(text_file):
        return None
    path = Path(name).expanduser()
    return next((file for file in (text_file.parent / path, path) if os.path.isfile(file)), None)


def label_file_of_test(test_file: Path, text_file: Path, label_file: Path) -> Path:
    """Return the file that is to `test_file` what `label_file` is to `text_file`. Raises OperatorError without one."""
    name = os.path.relpath(label_file, text_file.parent)
    if split := SPLIT_WORD.search(test_file.name):
        name = SPLIT_WORD.sub(split[0], name)

    file = test_file.parent / name
    if not file.is_file() or file.samefile(label_file):
        remedy = "name the files as in train_labels.txt and test_labels.txt, or give each split a folder"
        raise OperatorError(f"{test_file.name} has no file of labels like {label_file.name}: {remedy}")
    return file


def read_parallel_lines(text_file: Path, label_file: Path, label_column: str) -> Rows:
    """Return a row for each line, with the columns `text` and `label_column`.

    Raises:
        OperatorError: The files differ in their numbers of lines.
    """
    texts = _without_empty_end(lines_of(text_file))
    labels = _without_empty_end(lines_of(label_file))
    if len(texts) != len(labels):
        counts = f"{text_file.name} has {len(texts):,} lines, but {label_file.name} has {len(labels):,}"
        raise OperatorError(f"{counts}: each text needs one line, and its label the same line")

    rows = dict[int, Row]()
    for number, (text, label) in enumerate(zip(texts, labels, strict=True), 1):
        if text.strip() or label.strip():
            rows[number] = {"text": text, label_column: label}
    return Rows(by_number=rows, columns=["text", label_column])


def _without_empty_end(lines: list[str]) -> list[str]:
    while lines and not lines[-1].strip():
        lines.pop()
    return lines
