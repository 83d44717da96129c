"""Text files whose lines end with a separator and a label, as in `It rained.@negative`, without quoting."""

from collections.abc import Callable, Collection
from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.tables.grid import find

from ..reading.problems import Problems
from ..reading.rows import Row, Rows, is_plain_text
from .labelled_lines import COMMENT, lines_of

SEPARATORS = "@|;"
IsClass = Callable[[str], bool]


def final_labels_or_rows(
    path: Path, columns: tuple[str, str], is_class: IsClass, read_rows: Callable[[Problems], Rows], problems: Problems
) -> Rows:
    """Return a file's lines with their final labels if only that reading finds the classes, or else its usual rows.

    Args:
        path: The file.
        columns: The names for the label and the text.
        is_class: Whether a label is known to the task.
        read_rows: Reads the file in the usual ways.
        problems: Gets what was assumed.
    """
    if not is_plain_text(path):
        return read_rows(problems)

    lines = {number: line for number, line in enumerate(lines_of(path), 1) if line.strip()}
    # A text may begin with a hashtag.
    content = {
        number: line for number, line in lines.items() if not COMMENT.fullmatch(line) or _ends_in_class(line, is_class)
    }
    separators = [separator for separator in SEPARATORS if _separates_labels(separator, [*content.values()], is_class)]
    label_column, text_column = columns
    if len(separators) != 1 or _finds_classes(read_rows, label_column, is_class):
        return read_rows(problems)

    (separator,) = separators
    rows = dict[int, Row]()
    for number, line in content.items():
        text, _, label = line.rpartition(separator)
        rows[number] = {text_column: text, label_column: label.strip()}

    problems.assume(f"each line is read as a text, and a label after its last {separator}")
    if len(content) < len(lines):
        problems.assume("lines that begin with # and have no label, and separators such as ---, are read as comments")
    return Rows(by_number=rows, columns=[text_column, label_column])


def _ends_in_class(line: str, is_class: IsClass) -> bool:
    return any(separator in line and is_class(_after(separator, line)) for separator in SEPARATORS)


def _separates_labels(separator: str, lines: list[str], is_class: IsClass) -> bool:
    if not lines or not all(separator in line for line in lines):
        return False

    has_more_columns = separator != "@" and not _are_most([line.count(separator) == 1 for line in lines])
    are_classes = [is_class(_after(separator, line)) for line in lines]
    has_header = not are_classes[0]
    return _are_most(are_classes) and not has_header and not has_more_columns


def _finds_classes(read_rows: Callable[[Problems], Rows], label_column: str, is_class: IsClass) -> bool:
    try:
        rows = read_rows(Problems())
    except OperatorError:
        return False
    columns = [rows.columns[position] for position in find(rows.columns, label_column)]
    return _are_most([is_class(str(row[column]).strip()) for row in rows.by_number.values() for column in columns])


def _after(separator: str, line: str) -> str:
    return line.rpartition(separator)[2].strip()


def _are_most(answers: Collection[bool]) -> bool:
    return sum(answers) > len(answers) / 2
