"""Converts a column's text to numbers, categories and dates. Ambiguous values are refused, with row and remedy."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Mapping, Sequence

from murmur.protocol.errors import OperatorError

from .columns import YES_NO, Column, Source
from .dates import read_dates
from .grid import Written, clean
from .units import factor

Value = float | str | None
AS_IN_STUDY = Source()
MISSING = {
    "",
    "na",
    "n/a",
    "#n/a",
    "<na>",
    "nan",
    "null",
    "none",
    "nil",
    "missing",
    "unknown",
    ".",
    "-",
    "--",
    "?",
    "–",
}
_GROUPS = {
    ",": re.compile(r"[+-]?[1-9]\d{0,2}(,\d{3})+(\.\d*)?"),
    ".": re.compile(r"[+-]?[1-9]\d{0,2}(\.\d{3})+(,\d*)?"),
}
_PLAIN = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?", re.IGNORECASE)
_SPACED = re.compile(r"[+-]?\d{1,3}([ '’]\d{3})+([.,]\d*)?")


def convert(
    name: str, column: Column, cells: Sequence[str], rows: Sequence[int], source: Source = AS_IN_STUDY
) -> list[Value]:
    """A column's values: floats, text, or None where nothing is known. Categories are spelled as in the study.

    rows: each cell's row number, for messages. Raises OperatorError, which quotes the cell: it stays at the site.
    """

    def refuse(cell: str, why: str) -> OperatorError:
        return OperatorError(f"{name}, row {rows[cells.index(cell)]}: {why}")

    typed = dict.fromkeys(str(cell) for cell in cells if type(cell) is Written)  # in order, to report the first mistake
    plain = dict.fromkeys(cell for cell in cells if type(cell) is not Written)
    codes = {_key(code): value for code, value in source.values.items()}
    missing = {_key(code) for code in (*column.missing, *source.missing)}
    known = {_key(c) for c in column.categories} | codes.keys()

    def is_missing(cell: str) -> bool:
        key = _key(cell)
        return key in missing or (key in MISSING and key not in known)

    def read(found: Mapping[str, None], as_written: bool) -> Mapping[str, Value]:
        there = [cell for cell in found if not is_missing(cell)]
        for cell in there:
            if re.fullmatch(r"#[A-Z][A-Z /0!?]+", cell):
                raise refuse(cell, f"{cell}: open the file in a spreadsheet, correct the formula and save it")
        given = {cell: codes.get(_key(cell), cell) for cell in there}
        return {cell: None for cell in found} | _READERS[column.type](name, column, source, given, as_written, refuse)

    plain_values, typed_values = read(plain, False), read(typed, True) if typed else {}
    if not typed:
        return [plain_values[cell] for cell in cells]
    return [(typed_values if type(cell) is Written else plain_values)[cell] for cell in cells]


def numbers_or_text(name: str, cells: Sequence[str], rows: Sequence[int]) -> list[Value]:
    """Floats if every known value is a number, else the text as it is; for columns of which nothing is known.

    Raises OperatorError for numbers that can be read in two ways.
    """
    known = {cell for cell in cells if clean(cell).casefold() not in MISSING}
    if not known or any(all(_number(cell, mark, "") is None for mark in ".,") for cell in known):
        return [cell.strip() for cell in cells]
    return convert(name, Column(), cells, rows)


def _key(code: str) -> str:
    """A code as it is compared: 1, 1.0 and "1 " are one."""
    text = clean(code).casefold()
    return re.sub(r"(?<=\d)\.0+$", "", text)


Refuse = Callable[[str, str], OperatorError]


def _numbers(
    name: str, column: Column, source: Source, given: Mapping[str, str], as_written: bool, refuse: Refuse
) -> dict[str, Value]:
    """Use the decimal mark with which every value is plausible."""
    scale = source.times
    if source.unit and column.unit:
        known = factor(source.unit, column.unit, f"{name} {column.label}")
        if known is None and source.times == 1:
            raise OperatorError(
                f"{name}: Murmur can't convert {source.unit} to {column.unit}: set times = … to the factor"
            )
        scale *= known or 1.0
    low, high = column.range or (float("-inf"), float("inf"))
    marks = ["."] if as_written else [source.decimal] if source.decimal else [".", ","]
    read = {
        mark: {cell: _number(text, mark, source.unit or column.unit) for cell, text in given.items()} for mark in marks
    }

    def possible(value: float | None) -> bool:
        return value is not None and low <= value * scale <= high and not (column.type == "whole" and value * scale % 1)

    fitting = [mark for mark in marks if all(map(possible, read[mark].values()))]
    if len(fitting) == 2 and read["."] != read[","]:
        cell = next(cell for cell in given if read["."][cell] != read[","][cell])
        raise refuse(cell, f'{cell} has a decimal mark or a thousands separator: set decimal = "," or decimal = "."')
    if fitting:
        return {cell: value * scale for cell, value in read[fitting[0]].items() if value is not None}
    best = max(marks, key=lambda mark: sum(map(possible, read[mark].values())))
    cell = next(cell for cell, value in read[best].items() if not possible(value))
    value = read[best][cell]
    if value is None and any(read[mark][cell] is not None for mark in marks):
        raise refuse(cell, f"{cell}: decimal points and decimal commas are mixed in this column")
    if value is None:
        raise refuse(cell, f"{cell!r} is not a number: correct it, or set values = {{ {cell!r} = … }}")
    if low <= value * scale <= high:
        raise refuse(cell, f"{cell} is not a whole number")
    shown = f"{value * scale:g}" + (f" {column.unit}" if column.unit else "")
    raise refuse(cell, f"{shown} is outside {low:g} to {high:g}: correct it, or set the table's unit")


def _number(text: str, mark: str, unit: str) -> float | None:
    """A number with this decimal mark; None if it is not a number."""
    text = clean(text).replace("−", "-")
    if unit and text.casefold().endswith(unit.casefold()):
        text = text[: -len(unit)].rstrip()
    if _SPACED.fullmatch(text):
        text = re.sub("[ '’]", "", text)
    other = "," if mark == "." else "."
    if other in text:
        if not _GROUPS[other].fullmatch(text):
            return None
        text = text.replace(other, "")
    text = text.replace(mark, ".")
    return float(text) if _PLAIN.fullmatch(text) else None


def _categories(
    name: str, column: Column, source: Source, given: Mapping[str, str], as_written: bool, refuse: Refuse
) -> dict[str, Value]:
    spelled = {_key(c): c for c in column.categories}
    if {*spelled} == {"no", "yes"}:
        spelled = {code: spelled[value] for code, value in YES_NO.items()} | spelled
    found: dict[str, Value] = {}
    for cell, text in given.items():
        if _key(text) not in spelled:
            raise refuse(
                cell, f"{cell!r} is not one of {', '.join(column.categories)}: set values = {{ {cell!r} = … }}"
            )
        found[cell] = spelled[_key(text)]
    return found


def _dates(
    name: str, column: Column, source: Source, given: Mapping[str, str], as_written: bool, refuse: Refuse
) -> dict[str, Value]:
    return dict(read_dates({cell: clean(text) for cell, text in given.items()}, source.date, refuse))


def _texts(
    name: str, column: Column, source: Source, given: Mapping[str, str], as_written: bool, refuse: Refuse
) -> dict[str, Value]:
    return {cell: unicodedata.normalize("NFC", text).strip() for cell, text in given.items()}


_READERS = {
    "number": _numbers,
    "whole": _numbers,
    "category": _categories,
    "yes/no": _categories,
    "date": _dates,
    "text": _texts,
}
