"""Text files whose lines have a label and then a text, without quoting, perhaps between comments."""

import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.tables.files.compressed import open_unpacked
from murmur.tables.files.limits import check_bytes, check_lines, check_unpacked_bytes
from murmur.tables.files.text import decode

from ..reading.problems import Problems
from ..reading.rows import Row, Rows, is_plain_text

MARK = "__label__"  # fastText writes it before each label
MARKED_LINE = re.compile(rf"((?:{MARK}\S+\s+)+)(.*)")
TABBED_LINE = re.compile(r"([^\t]*)\t([^\t]*)")
SPACED_LINE = re.compile(r'([^\s,;|"]+) ([^\t]*)')  # with one of these marks, it rather is a table's row
COMMENT = re.compile(r"#[^\t]*|[-=*]{3,}\s*|-DOCSTART-.*")


def table_or_labelled_lines(
    path: Path, columns: tuple[str, str], read_as_table: Callable[[], Rows], problems: Problems
) -> Rows:
    """Return a file's rows as a table, or its labelled lines if it is no table with these columns.

    Args:
        path: The file.
        columns: The names for the label and the text.
        read_as_table: Reads the file as a table.
        problems: Gets what was assumed.

    Raises:
        OperatorError: That of `read_as_table`, if the file is neither.
    """
    try:
        rows = read_as_table()
    except OperatorError:
        if lines := _read_lines(path, columns, problems):
            return lines
        raise

    _, text_column = columns
    first_cell = str(next(iter(rows.by_number.values())).get("1"))
    is_split_by_chance = first_cell.startswith(MARK) and (" " in first_cell or len(rows.columns) > 2)
    if text_column in rows.columns and not is_split_by_chance:
        return rows
    return _read_lines(path, columns, problems) or rows


def lines_of(path: Path) -> list[str]:
    """Return the lines of a text file, which may be compressed."""
    check_bytes(path.name, path.stat().st_size)
    check_unpacked_bytes(path)
    check_lines(path)
    with open_unpacked(path) as file:
        text, _ = decode(file.read(), keep_controls=True)
    return re.split(r"\r\n|\r|\n", text)


def _read_lines(path: Path, columns: tuple[str, str], problems: Problems) -> Rows | None:
    """Return a row for each line that is no comment, or None unless all of them have a label and a text."""
    if not is_plain_text(path):
        return None
    lines = {number: line for number, line in enumerate(lines_of(path), 1) if line.strip()}
    content = {number: line for number, line in lines.items() if not COMMENT.fullmatch(line)}

    patterns = MARKED_LINE, TABBED_LINE, SPACED_LINE
    pattern = next((pattern for pattern in patterns if all(map(pattern.fullmatch, content.values()))), None)
    if pattern is None or not content:
        return None

    label_column, text_column = columns
    rows = dict[int, Row]()
    for number, line in content.items():
        label, text = pattern.findall(line)[0]
        if pattern is MARKED_LINE:
            label = "|".join(word.removeprefix(MARK) for word in label.split())
        rows[number] = {label_column: label, text_column: text}

    # Labels repeat. The first words of plain sentences, and the first cell of a header, mostly don't.
    counts = Counter(row[label_column] for row in rows.values())
    first_count = next(iter(counts.values()))
    is_stated = pattern is MARKED_LINE or label_column.isdecimal()
    if not is_stated and (first_count == 1 or len(counts) > len(rows) / 2):
        return None

    if not is_stated:
        problems.assume("the file has no header, so each line is read as a label and a text")
    if len(content) < len(lines):
        problems.assume("lines that begin with #, and separators such as ---, are read as comments")
    return Rows(by_number=rows, columns=[*columns])
