"""Percent formats, errors and hidden rows of Excel's binary files, .xls and .xlsb."""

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

# Types of records in an .xlsb file.
_ROW = 0
_FORMAT = 44
_STYLE = 47
_SHEET = 156
_MERGED = 176
_CELL_STYLES = 617
_CELLS = range(2, 12)
_ERRORS = (3, 11)

_HIDDEN_FLAG = 0x10  # in the flags of a row
_STYLE_MASK = 0xFFFFFF  # the bits of a cell's style field that hold the style's number
_BUILT_IN_PERCENT_FORMATS = (9, 10)
_ERROR_TEXTS = {0: "#NULL!", 7: "#DIV/0!", 15: "#VALUE!", 23: "#REF!", 29: "#NAME?", 36: "#NUM!", 42: "#N/A"}


@dataclass(frozen=True, slots=True)
class Marks:
    """What a sheet contains in addition to the values of its cells. Rows and columns count from 0.

    Attributes:
        percent: The cells that show 0.55 as 55%.
        errors: The text of each error, such as #DIV/0!. Formulas that no spreadsheet has calculated count as errors.
        merged: The top left and the bottom right cell of each merged range.
        hidden: The hidden rows.
        summaries: The rows with a formula over the rows above, such as a total.
    """

    percent: list[Place] = field(default_factory=list[Place])
    errors: dict[Place, str] = field(default_factory=dict[Place, str])
    merged: list[tuple[Place, Place]] = field(default_factory=list[tuple[Place, Place]])
    hidden: set[int] = field(default_factory=set[int])
    summaries: set[int] = field(default_factory=set[int])


def is_percent(format_id: int, formats: Mapping[int, str]) -> bool:
    """Return whether a number format shows 0.55 as 55%. `formats` has the workbook's own format codes by id."""
    format_code = formats.get(format_id)
    if not format_code:
        return format_id in _BUILT_IN_PERCENT_FORMATS

    # A quoted or escaped % sign is only displayed. It doesn't multiply.
    without_literals = re.sub(r'"[^"]*"|[\\_*].', "", format_code)
    return "%" in without_literals


def xls_marks(path: Path) -> dict[str, Marks]:
    """Return the percent cells, errors, merged ranges and hidden rows of an .xls file, by the name of the sheet.

    Raises:
        OperatorError: xlrd is not installed, or can't read the file.
    """
    try:
        xlrd = import_module("xlrd")
    except ImportError:
        raise OperatorError("reading .xls files needs xlrd: pip install xlrd, or save the table as .xlsx") from None
    try:
        book = xlrd.open_workbook(path, formatting_info=True, ragged_rows=True, logfile=io.StringIO())
    except Exception as error:  # xlrd has no common class for damaged files
        raise OperatorError(f"{path.name} can't be read: save it as .xlsx, without a password") from error

    formats = {format_id: number_format.format_str for format_id, number_format in book.format_map.items()}
    percent_styles = {index for index, style in enumerate(book.xf_list) if is_percent(style.format_key, formats)}

    marks_by_sheet = dict[str, Marks]()
    for sheet in book.sheets():
        marks = Marks(hidden={row for row, row_info in sheet.rowinfo_map.items() if row_info.hidden})
        marks_by_sheet[sheet.name] = marks
        for top, row_below, left, column_after in sheet.merged_cells:
            marks.merged.append(((top, left), (row_below - 1, column_after - 1)))
        for row, cells in enumerate(sheet.get_rows()):
            for column, cell in enumerate(cells):
                if cell.ctype == xlrd.XL_CELL_ERROR:
                    marks.errors[row, column] = _ERROR_TEXTS.get(cell.value, "#ERROR!")
                elif cell.xf_index in percent_styles:
                    marks.percent.append((row, column))
    return marks_by_sheet


def xlsb_marks(archive: zipfile.ZipFile, parts: Mapping[str, str], file_name: str) -> dict[str, Marks]:
    """Return the percent cells, errors, merged ranges and hidden rows of an .xlsb file, by the name of the sheet.

    Args:
        archive: The workbook, which is a ZIP file.
        parts: The path of each part in the archive, by the id with which the workbook links to it.
        file_name: The workbook's name in error messages.

    Raises:
        OperatorError: A sheet has too many columns or cells.
    """
    percent_styles = _percent_styles(archive)

    marks_by_sheet = dict[str, Marks]()
    for record_type, content in _read_records(archive, "xl/workbook.bin"):
        if record_type == _SHEET:
            link_id, name_offset = _read_string(content, offset=8)
            sheet_name, _ = _read_string(content, name_offset)
            marks = marks_by_sheet.setdefault(sheet_name, Marks())
            sheet_records = _read_records(archive, parts.get(link_id, ""))
            _add_sheet_marks(marks, sheet_records, percent_styles, file_name)
    return marks_by_sheet


def _percent_styles(archive: zipfile.ZipFile) -> set[int]:
    """Return the numbers of the cell styles of an .xlsb file that show 0.55 as 55%."""
    formats = dict[int, str]()
    format_id_by_style = list[int]()
    for record_type, content in _read_records(archive, "xl/styles.bin"):
        if record_type == _FORMAT:
            format_code, _ = _read_string(content, offset=2)
            formats[int.from_bytes(content[:2], "little")] = format_code
        elif record_type == _CELL_STYLES:
            format_id_by_style.clear()  # the styles before this record are named styles
        elif record_type == _STYLE:
            format_id_by_style.append(int.from_bytes(content[2:4], "little"))
    return {style for style, format_id in enumerate(format_id_by_style) if is_percent(format_id, formats)}


def _add_sheet_marks(
    marks: Marks, records: Iterator[tuple[int, bytes]], percent_styles: set[int], file_name: str
) -> None:
    """Add the hidden rows, merged ranges, errors and percent cells in one .xlsb sheet's records to `marks`.

    A cell's record has only its column. It belongs to the row whose record came last.
    Raises OperatorError as soon as the sheet has too many columns or cells.
    """
    row = 0
    width = 0
    for record_type, content in records:
        if record_type == _ROW:
            row, flags = struct.unpack_from("<I7xB", content)
            if flags & _HIDDEN_FLAG:
                marks.hidden.add(row)
        elif record_type == _MERGED:
            top, bottom, left, right = struct.unpack_from("<4I", content)
            marks.merged.append(((top, left), (bottom, right)))
        elif record_type in _CELLS:
            column, style = struct.unpack_from("<2I", content)
            width = max(width, column + 1)
            check_shape(file_name, row + 1, width)

            if record_type in _ERRORS:
                error_code = content[8] if len(content) > 8 else 0
                marks.errors[row, column] = _ERROR_TEXTS.get(error_code, "#ERROR!")
            elif (style & _STYLE_MASK) in percent_styles:
                marks.percent.append((row, column))


def _read_records(archive: zipfile.ZipFile, part: str) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the content of each record in a part of an .xlsb file. A missing part has no records."""
    stream = archive.read(part) if part in archive.namelist() else b""
    offset = 0
    while offset < len(stream):
        record_type, offset = _read_varint(stream, offset)
        size, offset = _read_varint(stream, offset)
        yield record_type, stream[offset : offset + size]
        offset += size


def _read_varint(stream: bytes, offset: int) -> tuple[int, int]:
    """Return the number at `offset`, and the offset after it.

    Each of up to four bytes holds seven bits, the lowest first. The eighth bit means that another byte follows.
    """
    number = 0
    for shift in (0, 7, 14, 21):
        byte = stream[offset]
        offset += 1
        number |= (byte & 127) << shift
        if byte < 128:
            break
    return number, offset


def _read_string(content: bytes, offset: int) -> tuple[str, int]:
    """Return the UTF-16 string at `offset`, which begins with its length, and the offset after it."""
    (length,) = struct.unpack_from("<i", content, offset)
    start = offset + 4
    end = start + 2 * max(0, length)
    return content[start:end].decode("utf-16-le"), end
