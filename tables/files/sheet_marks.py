"""What a workbook has besides its values: percent formats, errors, merged ranges, hidden rows and totals."""

import re
import zipfile
from collections.abc import Callable
from itertools import product
from pathlib import Path
from xml.parsers import expat

from .binary_marks import Marks, Place, is_percent, xls_marks, xlsb_marks
from .limits import check_bytes, check_shape

Attributes = dict[str, str]
# A call such as SUM(B2:B9) or SUBTOTAL(109,[age]). The group is the range.
_AGGREGATE = re.compile(r"\b(?:SUM|AVERAGE|MEDIAN|SUBTOTAL|COUNTA?|STDEV[.\w]*|MIN|MAX)\((?:\d+[,;])?([^()]*)\)")
_MAX_HIDDEN_RUN = 1 << 20  # hidden rows that one repeated row of an .ods file can stand for


def sheet_marks(path: Path) -> dict[str, Marks]:
    """Return the `Marks` of a workbook, by the name of the sheet.

    The content decides whether the file is read as .xls, .ods, .xlsb or .xlsx. All but .xls are ZIP files.

    Raises:
        OperatorError: The workbook is too large, or is an .xls file that can't be read.
    """
    with path.open("rb") as file:
        if file.read(2) != b"PK":  # `is_zipfile` would find the theme inside an .xls file
            return xls_marks(path)

    with zipfile.ZipFile(path) as archive:
        check_bytes(f"{path.name}, unpacked,", sum(part.file_size for part in archive.infolist()))
        if "content.xml" in archive.namelist():
            return _ods_marks(archive, path.name)
        if "xl/workbook.bin" in archive.namelist():
            parts = _linked_parts(archive, "xl/_rels/workbook.bin.rels")
            return xlsb_marks(archive, parts, path.name)
        return _xlsx_marks(archive, path.name)


def _parse_xml(
    archive: zipfile.ZipFile,
    part: str,
    on_start: Callable[[str, Attributes], None],
    on_end: Callable[[str, str], None],
) -> None:
    """Parse an XML file in the archive as a stream. Tags are passed on without their namespace prefix.

    `on_start` gets each opening tag and its attributes. `on_end` gets each closing tag and the text since the most
    recent opening tag.
    """
    parser = expat.ParserCreate()
    text_pieces = list[str]()

    def start_element(tag: str, attributes: Attributes) -> None:
        text_pieces.clear()
        on_start(tag.rpartition(":")[2], attributes)

    def end_element(tag: str) -> None:
        on_end(tag.rpartition(":")[2], "".join(text_pieces))

    parser.StartElementHandler = start_element
    parser.EndElementHandler = end_element
    parser.CharacterDataHandler = text_pieces.append
    with archive.open(part) as content:
        parser.ParseFile(content)


def _read_elements(archive: zipfile.ZipFile, part: str) -> list[tuple[str, Attributes]]:
    """Return the tag and attributes of each element of an XML file, without prefixes. A missing part has none."""
    elements: list[tuple[str, Attributes]] = []

    def on_start(tag: str, attributes: Attributes) -> None:
        elements.append((tag, {name.rpartition(":")[2]: value for name, value in attributes.items()}))

    if part in archive.namelist():
        _parse_xml(archive, part, on_start, lambda tag, text: None)
    return elements


def _linked_parts(archive: zipfile.ZipFile, links_part: str) -> dict[str, str]:
    """Return the path of each part of an Excel workbook, by the id with which the workbook links to it."""
    links = (attributes for _, attributes in _read_elements(archive, links_part) if "Id" in attributes)
    return {link["Id"]: "xl/" + link["Target"].removeprefix("/xl/") for link in links}


def _xlsx_marks(archive: zipfile.ZipFile, file_name: str) -> dict[str, Marks]:
    """Return the marks of an .xlsx file, by the name of the sheet."""
    parts = _linked_parts(archive, "xl/_rels/workbook.xml.rels")
    percent_styles = _percent_styles(archive)
    sheets = [attributes for tag, attributes in _read_elements(archive, "xl/workbook.xml") if tag == "sheet"]

    marks_by_sheet = dict[str, Marks]()
    for sheet in sheets:
        part = parts.get(sheet.get("id", ""), "")
        if part in archive.namelist():
            subject = f"{file_name}, sheet {sheet['name']!r},"
            marks_by_sheet[sheet["name"]] = _xlsx_sheet_marks(archive, part, percent_styles, subject)
    return marks_by_sheet


def _percent_styles(archive: zipfile.ZipFile) -> set[str]:
    """Return the numbers of the cell styles of an .xlsx file that show 0.55 as 55%, as cells write them."""
    formats = dict[int, str]()
    format_id_by_style = list[int]()
    section = ""
    for tag, attributes in _read_elements(archive, "xl/styles.xml"):
        if tag in ("numFmts", "cellStyleXfs", "cellXfs", "dxfs"):
            section = tag
        elif section == "numFmts" and tag == "numFmt":
            formats[int(attributes["numFmtId"])] = attributes["formatCode"]
        elif section == "cellXfs" and tag == "xf":
            format_id_by_style.append(int(attributes.get("numFmtId", 0)))
    return {str(style) for style, format_id in enumerate(format_id_by_style) if is_percent(format_id, formats)}


def _xlsx_sheet_marks(archive: zipfile.ZipFile, part: str, percent_styles: set[str], subject: str) -> Marks:
    """Return the hidden rows, merged ranges, errors, totals and percent cells of one sheet of an .xlsx file.

    A cell is an element `c` with the attributes `r` (reference), `t` (type) and `s` (style). It contains its formula
    in `f`, followed by its value in `v`, or in `is` for inline text. Rows and cells without `r` follow the last one.

    Raises OperatorError, which begins with `subject`, as soon as the sheet has too many columns or cells.
    """
    marks = Marks()
    cell = Attributes()
    row = -1
    column = -1
    width = 0

    def on_start(tag: str, attributes: Attributes) -> None:
        nonlocal cell, row, column
        if tag == "row":
            row = int(attributes["r"]) - 1 if "r" in attributes else row + 1
            column = -1
            if attributes.get("hidden") in ("1", "true"):
                marks.hidden.add(row)
        elif tag == "c":
            cell = attributes
            if "r" in cell:
                row, column = _parse_reference(cell["r"])
            else:
                column += 1
        elif tag == "mergeCell":
            corners = attributes["ref"].split(":")
            marks.merged.append((_parse_reference(corners[0]), _parse_reference(corners[-1])))

    def on_end(tag: str, text: str) -> None:
        nonlocal width
        if tag == "f":
            if cell.get("t") != "str":  # a formula of text may have an empty result
                marks.errors[row, column] = "#NOT CALCULATED"
            if _sums_rows_above(text, row, column):
                marks.summaries.add(row)
        elif tag in ("v", "is") and text:
            width = max(width, column + 1)
            check_shape(subject, row + 1, width)

            marks.errors.pop((row, column), None)  # if there is a formula, it was calculated after all
            if cell.get("t") == "e":
                marks.errors[row, column] = text
            elif cell.get("s", "0") in percent_styles:
                marks.percent.append((row, column))

    _parse_xml(archive, part, on_start, on_end)
    return marks


def _ods_marks(archive: zipfile.ZipFile, file_name: str) -> dict[str, Marks]:
    """Return the marks of an OpenDocument spreadsheet, by the name of the sheet.

    The format has no cell references, so positions are counted. Equal neighbors, both rows and cells, are stored once
    with their number of repeats. Raises OperatorError as soon as a sheet has too many columns or cells.
    """
    marks_by_sheet = dict[str, Marks]()
    marks = Marks()
    cell = Attributes()
    row = 0
    column = 0
    row_repeats = 1
    cell_repeats = 1
    width = 0

    def repeated_places() -> list[Place]:
        return list(product(range(row, row + row_repeats), range(column, column + cell_repeats)))

    def on_start(tag: str, attributes: Attributes) -> None:
        nonlocal marks, cell, row, column, row_repeats, cell_repeats, width
        if tag == "table":
            marks = marks_by_sheet.setdefault(attributes.get("table:name", ""), Marks())
            row = 0
            width = 0
        elif tag == "table-row":
            column = 0
            row_repeats = int(attributes.get("table:number-rows-repeated", 1))
            if attributes.get("table:visibility", "visible") != "visible":
                marks.hidden.update(range(row, row + min(row_repeats, _MAX_HIDDEN_RUN)))
        elif tag.endswith("table-cell"):  # also covered-table-cell, inside a merged range
            cell = attributes
            cell_repeats = int(attributes.get("table:number-columns-repeated", 1))
            if "office:value-type" in cell:
                width = max(width, column + cell_repeats)
                check_shape(file_name, row + row_repeats, width)

    def on_end(tag: str, text: str) -> None:
        nonlocal row, column
        if tag == "table-row":
            row += row_repeats
        elif tag.endswith("table-cell"):
            if cell.get("office:value-type") == "percentage":
                marks.percent.extend(repeated_places())
            elif cell.get("calcext:value-type") == "error":
                error_text = text if text.startswith("#") else "#ERROR!"
                marks.errors.update(dict.fromkeys(repeated_places(), error_text))

            bottom = row + int(cell.get("table:number-rows-spanned", 1)) - 1
            right = column + int(cell.get("table:number-columns-spanned", 1)) - 1
            if (bottom, right) != (row, column):
                marks.merged.append(((row, column), (bottom, right)))

            if _sums_rows_above(cell.get("table:formula", ""), row, column):
                marks.summaries.add(row)
            column += cell_repeats

    _parse_xml(archive, "content.xml", on_start, on_end)
    return marks_by_sheet


def _sums_rows_above(formula: str, row: int, column: int) -> bool:
    """Return whether the formula in this cell aggregates its own column, as SUM(B2:B9) does in B10."""
    if not formula:
        return False

    for cell_range in _AGGREGATE.findall(formula):
        bare_range = re.sub(r"[$.\[\]]", "", cell_range)  # Excel's $B$2:$B$9, OpenDocument's [.B2:.B9]
        if corners := re.fullmatch(r"([A-Z]+\d+):([A-Z]+\d+)", bare_range):
            top, left = _parse_reference(corners[1])
            bottom, right = _parse_reference(corners[2])
            if left == right == column and top < bottom < row:
                return True
        elif re.fullmatch(r"\w*\[[^@\[\].]+\]", cell_range):  # the totals row of an Excel table: SUBTOTAL(109,[age])
            return True
    return False


def _parse_reference(reference: str) -> Place:
    """Return the row and the column of a reference such as AB12, both from 0."""
    letters = reference.rstrip("0123456789")
    row_number = int(reference[len(letters) :])
    column_number = 0
    for letter in letters:
        column_number = column_number * 26 + ord(letter) - ord("A") + 1
    return row_number - 1, column_number - 1
