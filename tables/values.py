"""Converts a column's text to numbers, categories and dates. Ambiguous values are refused, with row and remedy."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from decimal import Decimal
from math import isfinite

from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml

from .columns import YES_NO, Column, Source
from .dates import read_dates
from .grid import Written, clean
from .units import Conversion, conversion

Value = float | str | None
AS_IN_STUDY = Source()
MISSING = {"", "na", "n/a", "#n/a", "<na>", "nan", "null", "missing", "unknown", ".", "?"}  # these mean nothing else
DASHES = ("-", "--", "–", "—")  # may also mean zero or negative, like "none" and "nil"
_GROUPS = {
    ",": re.compile(r"[+-]?[1-9]\d{0,2}(,\d{3})+(\.\d*)?"),
    ".": re.compile(r"[+-]?[1-9]\d{0,2}(\.\d{3})+(,\d*)?"),
}
_PLAIN = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?", re.IGNORECASE)
_SPACED = re.compile(r"[+-]?\d{1,3}([ '’]\d{3})+([.,]\d*)?")


class Codes:
    """The meaning of codes. The exact code wins; otherwise case doesn't matter, and 1, 1.0, 01 and 1,0 are one."""

    def __init__(self, meanings: Mapping[str, str]) -> None:
        self._exact = meanings
        self._by_value = dict[str, str | None]()
        for code, meaning in meanings.items():
            if self._by_value.setdefault(_key(code), meaning) != meaning:
                self._by_value[_key(code)] = None

    def get(self, cell: str) -> str | None:
        return self._exact.get(cell.strip(), self._by_value.get(_key(cell))) if self._exact else None


def category_codes(column: Column) -> Codes:
    """The category for its code and for words for yes and no; also for its label, unless labels look like codes."""
    codes = {code: code for code in column.categories}
    by_code = Codes(codes)
    labels = [_key(label) for label in column.labels.values()]
    names = {label: code for code, label in column.labels.items() if code in codes and labels.count(_key(label)) == 1}
    if any(by_code.get(label) not in (None, code) for label, code in names.items()):
        names = {}
    answers = {_key(name): code for name, code in (names or codes).items()}
    if len(codes) == 2 and {*answers} == {"no", "yes"}:
        digits = not any(map(str.isdigit, (*codes, *column.codes)))  # next to `1, Yes | 2, No`, 0 is another coding
        names |= {word: answers[answer] for word, answer in YES_NO.items() if digits or not word.isdigit()}
    names |= column.codes
    return Codes({name: code for name, code in names.items() if name and by_code.get(name) is None} | codes)


def to_study_unit(name: str, column: Column, source: Source) -> Conversion:
    """The conversion of a site's numbers. Raises OperatorError if it is unknown."""
    if not source.unit or not column.unit:
        return Conversion(source.times)
    change = conversion(source.unit, column.unit, f"{name} {column.label}", source.from_ if source.times == 1 else "")
    if change is None and source.times == 1:
        raise OperatorError(
            f"{name}: Murmur can't convert {source.unit} to {column.unit}: set times = … to the factor instead of unit"
        )
    return replace(change, times=change.times * source.times) if change else Conversion(source.times)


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
    codes = Codes(source.values)
    categories = category_codes(column)
    missing = Codes({code: code for code in (*column.missing, *source.missing)})
    exact = {*column.categories, *source.values} - {*column.missing, *source.missing}
    own = Codes({code: code for code in column.categories})
    has_codes = bool(column.labels) and any(map(own.get, (*plain, *typed)))  # then NA is no category's label

    def is_missing(cell: str) -> bool:
        grouped = not column.categories and re.search(r"\d[.,]\d{3}$", cell)  # 9.000 is compared once it is a number
        if missing.get(cell) is not None and cell.strip() not in exact and not grouped:
            return True
        is_marker = clean(cell).casefold() in MISSING
        return is_marker and codes.get(cell) is None and (own if has_codes else categories).get(cell) is None

    def read(found: Mapping[str, None], as_written: bool) -> Mapping[str, Value]:
        there = [cell for cell in found if not is_missing(cell)]
        for cell in there:
            if re.fullmatch(r"#[A-Z][A-Z /0!?]+", cell):
                raise refuse(cell, f"{cell}: open the file in a spreadsheet, correct the formula and save it")
        given = {cell: cell if (meaning := codes.get(cell)) is None else meaning for cell in there}
        return {cell: None for cell in found} | _READERS[column.type](name, column, source, given, as_written, refuse)

    plain_values = read(plain, False)
    typed_values = read(typed, True) if typed else {}
    if not typed:
        return [plain_values[cell] for cell in cells]
    return [(typed_values if type(cell) is Written else plain_values)[cell] for cell in cells]


def numbers_or_text(name: str, cells: Sequence[str], rows: Sequence[int]) -> list[Value]:
    """Floats if every known value is a number, else the text as it is; for columns of which nothing is known.

    Raises OperatorError for numbers that can be read in two ways.
    """
    known = {cell for cell in cells if clean(cell).casefold() not in {*MISSING, *DASHES}}
    unit = "1" if any(type(cell) is Written and cell.endswith("%") for cell in known) else ""  # as the sheet stores it
    if not known or any(all(_number(cell, mark, unit) is None for mark in ".,") for cell in known):
        return [cell.strip() for cell in cells]
    return convert(name, Column(unit=unit, missing=DASHES), cells, rows)


def _key(code: str) -> str:
    """A code as it is compared: a number by its value, text without regard to case."""
    text = clean(code).casefold()
    number = text.replace("−", "-").replace(",", ".")
    is_number = re.fullmatch(r"[+-]?(\d+\.?\d*|\.\d+)(e[+-]\d\d?)?", number) and len(number) < 25  # 1E5 may be a code
    return f"{(Decimal(number) + 0).normalize():f}" if is_number else text


def _remedy(cell: str) -> str:
    quoted = toml.value(cell.strip())
    return f"set missing = [{quoted}] if it means not known, or values = {{ {quoted} = … }}"


Refuse = Callable[[str, str], OperatorError]


def _numbers(
    name: str, column: Column, source: Source, given: Mapping[str, str], as_written: bool, refuse: Refuse
) -> dict[str, Value]:
    """Use the decimal mark with which every value is plausible."""
    change = to_study_unit(name, column, source)
    missing = {_number(code, ".", "") for code in (*column.missing, *source.missing)} - {None}
    whole = column.type == "whole"
    low, high = column.range or (float("-inf"), float("inf"))
    marks = ["."] if as_written else [source.decimal] if source.decimal else [".", ","]
    read = {
        mark: {cell: _number(text, mark, source.unit or column.unit) for cell, text in given.items()} for mark in marks
    }

    is_converted = not change.is_identity

    def converted(value: float) -> float:
        if not is_converted:
            return value
        return round(change(value), 0) if whole else change(value)

    def possible(value: float | None) -> bool:
        if value is None or value in missing:
            return value is not None
        value = converted(value)
        return isfinite(value) and low <= value <= high and not (whole and value % 1)

    fitting = [mark for mark in marks if all(map(possible, read[mark].values()))]
    if len(fitting) == 2 and read["."] != read[","]:
        cell = next(cell for cell in given if read["."][cell] != read[","][cell])
        raise refuse(cell, f'{cell} has a decimal mark or a thousands separator: set decimal = "," or decimal = "."')
    if fitting:
        numbers = read[fitting[0]].items()
        return {cell: converted(value) for cell, value in numbers if value is not None and value not in missing}
    best = max(marks, key=lambda mark: sum(map(possible, read[mark].values())))
    cell = next(cell for cell, value in read[best].items() if not possible(value))
    value = read[best][cell]
    if value is None and any(read[mark][cell] is not None for mark in marks):
        raise refuse(cell, f"{cell}: decimal points and decimal commas are mixed in this column")
    if value is None and cell.endswith("%") and not (source.unit or column.unit):
        raise refuse(
            cell, f'{cell} is a percentage: set unit = "%" to read 55% as 55, or unit = "1" to read it as 0.55'
        )
    if value is None or not isfinite(change(value)):
        raise refuse(cell, f"{cell!r} is not a number: correct it, or {_remedy(cell)}")
    if column.unit == "%" and not is_converted and 0 < value < 1 and not cell.endswith("%"):
        raise refuse(cell, f'{cell} looks like a fraction: set unit = "1" if it means {value * 100:g} %, or correct it')
    if low <= change(value) <= high:
        raise refuse(cell, f"{cell} is not a whole number")
    shown = f"{change(value):g}" + (f" {column.unit}" if column.unit else "")
    raise refuse(cell, f"{shown} is outside {low:g} to {high:g}: correct it, or set the table's unit")


def _number(text: str, mark: str, unit: str) -> float | None:
    """A number with this decimal mark; None if it is not a number."""
    text = clean(text).replace("−", "-")
    if unit in ("1", "percent") and text.endswith("%"):
        percent = _number(text, mark, "%")
        return percent and Conversion(0.01 if unit == "1" else 1)(percent)
    if unit not in ("", "1") and text.casefold().endswith(unit.casefold()):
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
    categories = category_codes(column)
    values: dict[str, Value] = {cell: categories.get(text) for cell, text in given.items()}
    for cell, value in values.items():
        if value is None:
            raise refuse(cell, f"{cell!r} is not one of {', '.join(column.categories)}: {_remedy(cell)}")
    return values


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
