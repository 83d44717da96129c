"""What python-calamine doesn't report of .xlsx and .ods files: percent formats, errors, hidden rows and totals."""

from __future__ import annotations

import re
import zipfile
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from xml.parsers import expat

from .limits import check_bytes, check_shape

Place = tuple[int, int]  # row and column, from 0
Attributes = dict[str, str]
_PERCENT_FORMATS = ("9", "10")  # built into Excel: 0% and 0.00%
_RANGE = re.compile(r"\b(?:SUM|AVERAGE|MEDIAN|SUBTOTAL|COUNTA?|STDEV[.\w]*|MIN|MAX)\((?:\d+[,;])?([^()]*)\)")


@dataclass(frozen=True, slots=True)
class Marks:
    """Of one sheet. errors: also formulas that no spreadsheet has calculated. hidden, summaries: rows, from 0."""

    percent: list[Place] = field(default_factory=list[Place])
    errors: dict[Place, str] = field(default_factory=dict[Place, str])
    merged: list[tuple[Place, Place]] = field(default_factory=list[tuple[Place, Place]])
    hidden: set[int] = field(default_factory=set[int])
    summaries: set[int] = field(default_factory=set[int])


def sheet_marks(path: Path) -> dict[str, Marks]:
    """By sheet; none for .xls and .xlsb files. Raises OperatorError for a workbook beyond the limits."""
    if not zipfile.is_zipfile(path):
        return {}
    with zipfile.ZipFile(path) as file:
        check_bytes(f"{path.name}, unpacked,", sum(part.file_size for part in file.infolist()))
        if "content.xml" in file.namelist():
            return _ods(file, path.name)
        if "xl/workbook.xml" not in file.namelist():
            return {}
        links = {a.get("Id"): a.get("Target", "") for _, a in _elements(file, "xl/_rels/workbook.xml.rels")}
        percent, marks = _percent_styles(file), dict[str, Marks]()
        for sheet in (a for tag, a in _elements(file, "xl/workbook.xml") if tag == "sheet"):
            if (part := "xl/" + links.get(sheet.get("id"), "").removeprefix("/xl/")) in file.namelist():
                marks[sheet["name"]] = _xlsx(file, part, percent, f"{path.name}, sheet {sheet['name']!r},")
        return marks


def _parse(
    file: zipfile.ZipFile, part: str, start: Callable[[str, Attributes], None], end: Callable[[str, str], None]
) -> None:
    """Call `start` with each tag, without its prefix, and its attributes; `end` with the tag and its text."""
    parser, texts = expat.ParserCreate(), list[str]()

    def opened(tag: str, attributes: Attributes) -> None:
        texts.clear()
        start(tag.rpartition(":")[2], attributes)

    def closed(tag: str) -> None:
        end(tag.rpartition(":")[2], "".join(texts))

    parser.StartElementHandler, parser.EndElementHandler, parser.CharacterDataHandler = opened, closed, texts.append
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
    """The numbers of the styles that show 0.55 as 55%. A quoted or escaped % sign doesn't multiply."""
    formats, styles, section = dict[str, str](), list[str](), ""
    for tag, attributes in _elements(file, "xl/styles.xml"):
        section = tag if tag in ("numFmts", "cellStyleXfs", "cellXfs", "dxfs") else section
        if (section, tag) == ("numFmts", "numFmt"):
            formats[attributes["numFmtId"]] = re.sub(r'"[^"]*"|[\\_*].', "", attributes["formatCode"])
        elif (section, tag) == ("cellXfs", "xf"):
            styles.append(attributes.get("numFmtId", "0"))
    return {str(n) for n, one in enumerate(styles) if "%" in formats.get(one, "%" if one in _PERCENT_FORMATS else "")}


def _xlsx(file: zipfile.ZipFile, part: str, percent: set[str], name: str) -> Marks:
    marks, cell, row, column, width = Marks(), Attributes(), -1, -1, 0

    def start(tag: str, attributes: Attributes) -> None:
        nonlocal cell, row, column
        if tag == "row":
            row, column = int(attributes.get("r", row + 2)) - 1, -1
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
            marks, row, width = sheets.setdefault(attributes.get("table:name", ""), Marks()), 0, 0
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
            (top, left), (bottom, right) = _place(ends[1]), _place(ends[2])
            if left == right == column and top < bottom < row:
                return True
        elif re.fullmatch(r"\w*\[[^@\[\].]+\]", inside):  # the totals row of an Excel table: SUBTOTAL(109,[age])
            return True
    return False


def _place(reference: str) -> Place:
    letters, column = reference.rstrip("0123456789"), 0
    for letter in letters:
        column = column * 26 + ord(letter) - 64
    return int(reference[len(letters) :]) - 1, column - 1
