"""What python-calamine doesn't report of a workbook: percent formats, errors, hidden rows and totals."""

from __future__ import annotations

import re
import zipfile
from collections.abc import Callable
from pathlib import Path
from xml.parsers import expat

from .binary_marks import Marks, Place, is_percent, xls_marks, xlsb_marks
from .limits import check_bytes, check_shape

Attributes = dict[str, str]
_RANGE = re.compile(r"\b(?:SUM|AVERAGE|MEDIAN|SUBTOTAL|COUNTA?|STDEV[.\w]*|MIN|MAX)\((?:\d+[,;])?([^()]*)\)")


def sheet_marks(path: Path) -> dict[str, Marks]:
    """By sheet. Raises OperatorError for a workbook beyond the limits."""
    with path.open("rb") as start:
        if start.read(2) != b"PK":  # `is_zipfile` would find the theme inside an .xls file
            return xls_marks(path)
    with zipfile.ZipFile(path) as file:
        check_bytes(f"{path.name}, unpacked,", sum(part.file_size for part in file.infolist()))
        if "content.xml" in file.namelist():
            return _ods(file, path.name)
        kind = "bin" if "xl/workbook.bin" in file.namelist() else "xml"
        links = (link for _, link in _elements(file, f"xl/_rels/workbook.{kind}.rels") if "Id" in link)
        parts = {link["Id"]: "xl/" + link["Target"].removeprefix("/xl/") for link in links}
        if kind == "bin":
            return xlsb_marks(file, parts, path.name)
        percent = _percent_styles(file)
        marks = dict[str, Marks]()
        for sheet in (a for tag, a in _elements(file, "xl/workbook.xml") if tag == "sheet"):
            if (part := parts.get(sheet.get("id", ""), "")) in file.namelist():
                marks[sheet["name"]] = _xlsx(file, part, percent, f"{path.name}, sheet {sheet['name']!r},")
        return marks


def _parse(
    file: zipfile.ZipFile, part: str, start: Callable[[str, Attributes], None], end: Callable[[str, str], None]
) -> None:
    """Call `start` with each tag, without its prefix, and its attributes; `end` with the tag and its text."""
    parser = expat.ParserCreate()
    texts = list[str]()

    def opened(tag: str, attributes: Attributes) -> None:
        texts.clear()
        start(tag.rpartition(":")[2], attributes)

    def closed(tag: str) -> None:
        end(tag.rpartition(":")[2], "".join(texts))

    parser.StartElementHandler = opened
    parser.EndElementHandler = closed
    parser.CharacterDataHandler = texts.append
    with file.open(part) as content:
        parser.ParseFile(content)


def _elements(file: zipfile.ZipFile, part: str) -> list[tuple[str, Attributes]]:
    elements: list[tuple[str, Attributes]] = []

    def start(tag: str, attributes: Attributes) -> None:
        elements.append((tag, {name.rpartition(":")[2]: value for name, value in attributes.items()}))

    if part in file.namelist():
        _parse(file, part, start, lambda tag, text: None)
    return elements


def _percent_styles(file: zipfile.ZipFile) -> set[str]:
    """The numbers of the styles that show 0.55 as 55%."""
    formats = dict[int, str]()
    styles = list[int]()
    section = ""
    for tag, attributes in _elements(file, "xl/styles.xml"):
        section = tag if tag in ("numFmts", "cellStyleXfs", "cellXfs", "dxfs") else section
        if (section, tag) == ("numFmts", "numFmt"):
            formats[int(attributes["numFmtId"])] = attributes["formatCode"]
        elif (section, tag) == ("cellXfs", "xf"):
            styles.append(int(attributes.get("numFmtId", 0)))
    return {str(style) for style, number in enumerate(styles) if is_percent(number, formats)}


def _xlsx(file: zipfile.ZipFile, part: str, percent: set[str], name: str) -> Marks:
    marks = Marks()
    cell = Attributes()
    row = -1
    column = -1
    width = 0

    def start(tag: str, attributes: Attributes) -> None:
        nonlocal cell, row, column
        if tag == "row":
            row = int(attributes.get("r", row + 2)) - 1
            column = -1
            if attributes.get("hidden") in ("1", "true"):
                marks.hidden.add(row)
        elif tag == "c":
            cell = attributes
            row, column = _place(cell["r"]) if "r" in cell else (row, column + 1)

    def end(tag: str, text: str) -> None:
        nonlocal width
        if tag == "f":
            if cell.get("t") != "str":
                marks.errors[row, column] = "#NOT CALCULATED"
            if _sums_rows_above(text, row, column):
                marks.summaries.add(row)
        elif tag in ("v", "is") and text:
            width = max(width, column + 1)
            check_shape(name, row + 1, width)
            marks.errors.pop((row, column), None)
            if cell.get("t") == "e":
                marks.errors[row, column] = text
            elif cell.get("s", "0") in percent:
                marks.percent.append((row, column))

    _parse(file, part, start, end)
    return marks


def _ods(file: zipfile.ZipFile, name: str) -> dict[str, Marks]:
    sheets, marks, cell = dict[str, Marks](), Marks(), Attributes()
    row, column, rows, columns, width = 0, 0, 1, 1, 0  # rows, columns: how often the row and the cell are repeated

    def places() -> list[Place]:
        return [(row + down, column + right) for down in range(rows) for right in range(columns)]

    def start(tag: str, attributes: Attributes) -> None:
        nonlocal marks, cell, row, column, rows, columns, width
        if tag == "table":
            marks = sheets.setdefault(attributes.get("table:name", ""), Marks())
            row = 0
            width = 0
        elif tag == "table-row":
            column, rows = 0, int(attributes.get("table:number-rows-repeated", 1))
            if attributes.get("table:visibility", "visible") != "visible":
                marks.hidden.update(range(row, row + min(rows, 1 << 20)))
        elif tag.endswith("table-cell"):
            cell, columns = attributes, int(attributes.get("table:number-columns-repeated", 1))
            if "office:value-type" in cell:
                width = max(width, column + columns)
                check_shape(name, row + rows, width)

    def end(tag: str, text: str) -> None:
        nonlocal row, column
        if tag == "table-row":
            row += rows
        elif tag.endswith("table-cell"):
            if cell.get("office:value-type") == "percentage":
                marks.percent.extend(places())
            elif cell.get("calcext:value-type") == "error":
                marks.errors.update(dict.fromkeys(places(), text if text.startswith("#") else "#ERROR!"))
            down, right = (int(cell.get(f"table:number-{way}-spanned", 1)) - 1 for way in ("rows", "columns"))
            if down or right:
                marks.merged.append(((row, column), (row + down, column + right)))
            if _sums_rows_above(cell.get("table:formula", ""), row, column):
                marks.summaries.add(row)
            column += columns

    _parse(file, "content.xml", start, end)
    return sheets


def _sums_rows_above(formula: str, row: int, column: int) -> bool:
    """Whether a formula aggregates its own column, as SUM(B2:B9) in B10."""
    for inside in _RANGE.findall(formula) if formula else ():
        if ends := re.fullmatch(r"([A-Z]+\d+):([A-Z]+\d+)", re.sub(r"[$.\[\]]", "", inside)):
            (top, left) = _place(ends[1])
            (bottom, right) = _place(ends[2])
            if left == right == column and top < bottom < row:
                return True
        elif re.fullmatch(r"\w*\[[^@\[\].]+\]", inside):  # the totals row of an Excel table: SUBTOTAL(109,[age])
            return True
    return False


def _place(reference: str) -> Place:
    letters = reference.rstrip("0123456789")
    column = 0
    for letter in letters:
        column = column * 26 + ord(letter) - 64
    return int(reference[len(letters) :]) - 1, column - 1
