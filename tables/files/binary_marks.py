"""Percent formats, errors and hidden rows of Excel's binary files, .xls and .xlsb."""

from __future__ import annotations

import io
import re
import struct
import zipfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path

from murmur.protocol.errors import OperatorError

from .limits import check_shape

Place = tuple[int, int]  # row and column, from 0
_ROW, _FORMAT, _STYLE, _SHEET, _MERGED, _CELL_STYLES = 0, 44, 47, 156, 176, 617  # types of records in .xlsb
_CELLS = range(2, 12)
_ERRORS = (3, 11)
_ERROR_TEXTS = {0: "#NULL!", 7: "#DIV/0!", 15: "#VALUE!", 23: "#REF!", 29: "#NAME?", 36: "#NUM!", 42: "#N/A"}


@dataclass(frozen=True, slots=True)
class Marks:
    """Of one sheet. errors: also formulas that no spreadsheet has calculated. hidden, summaries: rows, from 0."""

    percent: list[Place] = field(default_factory=list[Place])
    errors: dict[Place, str] = field(default_factory=dict[Place, str])
    merged: list[tuple[Place, Place]] = field(default_factory=list[tuple[Place, Place]])
    hidden: set[int] = field(default_factory=set[int])
    summaries: set[int] = field(default_factory=set[int])


def is_percent(number: int, formats: Mapping[int, str]) -> bool:
    """Whether a number format shows 0.55 as 55%. Formats 9 and 10 are built in. A quoted % sign doesn't multiply."""
    return "%" in re.sub(r'"[^"]*"|[\\_*].', "", formats.get(number) or "%" * (number in (9, 10)))


def xls_marks(path: Path) -> dict[str, Marks]:
    """By sheet. Raises OperatorError."""
    try:
        xlrd = import_module("xlrd")
    except ImportError:
        raise OperatorError("reading .xls files needs xlrd: pip install xlrd, or save the table as .xlsx") from None
    try:
        book = xlrd.open_workbook(path, formatting_info=True, ragged_rows=True, logfile=io.StringIO())
    except Exception as error:  # xlrd has no common class for damaged files
        raise OperatorError(f"{path.name} can't be read: save it as .xlsx, without a password") from error
    formats = {number: one.format_str for number, one in book.format_map.items()}
    percent = {n for n, xf in enumerate(book.xf_list) if is_percent(xf.format_key, formats)}
    sheets = dict[str, Marks]()
    for sheet in book.sheets():
        marks = sheets[sheet.name] = Marks(hidden={row for row, about in sheet.rowinfo_map.items() if about.hidden})
        for row, cells in enumerate(sheet.get_rows()):
            for column, cell in enumerate(cells):
                if cell.ctype == xlrd.XL_CELL_ERROR:
                    marks.errors[row, column] = _ERROR_TEXTS.get(cell.value, "#ERROR!")
                elif cell.xf_index in percent:
                    marks.percent.append((row, column))
    return sheets


def xlsb_marks(file: zipfile.ZipFile, parts: Mapping[str, str], name: str) -> dict[str, Marks]:
    """By sheet. parts: the file's parts by the id of their link."""
    formats = dict[int, str]()
    styles = list[int]()
    sheets = dict[str, Marks]()
    for kind, data in _records(file, "xl/styles.bin"):
        if kind == _FORMAT:
            formats[int.from_bytes(data[:2], "little")] = _text(data, 2)[0]
        elif kind == _CELL_STYLES:
            styles.clear()  # those before are named styles
        elif kind == _STYLE:
            styles.append(int.from_bytes(data[2:4], "little"))
    percent = {style for style, number in enumerate(styles) if is_percent(number, formats)}
    for link in (data for kind, data in _records(file, "xl/workbook.bin") if kind == _SHEET):
        key, end = _text(link, 8)
        marks = sheets.setdefault(_text(link, end)[0], Marks())
        row = 0
        width = 0
        for kind, data in _records(file, parts.get(key, "")):
            if kind == _ROW:
                row, flags = struct.unpack_from("<I7xB", data)
                marks.hidden.update([row] * bool(flags & 0x10))
            elif kind == _MERGED:
                top, bottom, left, right = struct.unpack_from("<4I", data)
                marks.merged.append(((top, left), (bottom, right)))
            elif kind in _CELLS:
                column, style = struct.unpack_from("<2I", data)
                check_shape(name, row + 1, width := max(width, column + 1))
                if kind in _ERRORS:
                    marks.errors[row, column] = _ERROR_TEXTS.get(sum(data[8:9]), "#ERROR!")
                elif style & 0xFFFFFF in percent:
                    marks.percent.append((row, column))
    return sheets


def _records(file: zipfile.ZipFile, part: str) -> Iterator[tuple[int, bytes]]:
    """The type and content of each record. Type and size have seven bits in each byte; the eighth means more follow."""
    data = file.read(part) if part in file.namelist() else b""
    at = 0
    while at < len(data):
        numbers = [0, 0]
        for n in (0, 1):
            for shift in (0, 7, 14, 21):
                numbers[n], at = numbers[n] | (data[at] & 127) << shift, at + 1
                if data[at - 1] < 128:
                    break
        yield numbers[0], data[at : (at := at + numbers[1])]


def _text(data: bytes, at: int) -> tuple[str, int]:
    """The text at this place, and where it ends."""
    end = at + 4 + 2 * max(0, struct.unpack_from("<i", data, at)[0])
    return data[at + 4 : end].decode("utf-16-le"), end
