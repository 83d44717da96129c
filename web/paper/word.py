"""The report as a Word file, which is a ZIP archive of Office Open XML files and the figures.

The format wants each figure twice: as SVG, which Word 2016 and later show and edit, and as PNG for other programs.

Source: Microsoft, "[MS-ODRAWXML]: Office Drawing Extensions to Office Open XML Structure", section 1.3.3.
"""

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from .files import zip_files
from .parts import Figure, Section, Table

TEXT_WIDTH = 620  # pixels between the margins of a page
TEXT_HEIGHT = 860  # pixels between them, less the space for a caption
TEXT_WIDTH_TWIPS = 9300  # tables are measured in twentieths of a point
CELL_MARGINS = 140  # twips, on both sides together
CHARACTER_TWIPS = 115  # of a digit in a table, also in a font that is wider than Arial
CELL_FONT = 17  # half points
SMALLEST_FONT = 10
EMU_PER_PIXEL = 9525  # pictures are measured in English Metric Units
DOTS_PER_PIXEL = 300 / 96  # journals ask for 300 dots per inch
LONGEST_LINE = 34  # characters of a table's cell that count for its column's width
FORBIDDEN_IN_XML = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")


class _Image(NamedTuple):
    """A figure in a Word file: the number in the names of its files, and its size in English Metric Units."""

    number: int
    width: int
    height: int


def word_file(sections: Sequence[Section], render: Callable[..., str]) -> bytes:
    """Return the Word file with these sections. Figures that are larger than the page are scaled down.

    Args:
        sections: The report's sections.
        render: Renders the template word.xml, given its `images`, `column_widths` and `font_size`.
    """
    # It draws with its own copy of Liberation Sans, which has Arial's widths, so a server needs no fonts.
    from vl_convert import svg_to_png

    figures = [part for content in sections for part in content.parts if isinstance(part, Figure)]
    images = dict[Figure, _Image]()
    files = dict[str, bytes]()
    for number, figure in enumerate(figures, 1):
        width, height = map(float, re.findall(r'viewBox="0 0 ([\d.]+) ([\d.]+)"', figure.svg)[0])
        scale = min(1, TEXT_WIDTH / width, TEXT_HEIGHT / height)
        images[figure] = _Image(number, round(width * scale * EMU_PER_PIXEL), round(height * scale * EMU_PER_PIXEL))

        svg = _valid_xml(figure.svg)
        files[f"word/{number}.svg"] = svg.encode()
        files[f"word/{number}.png"] = svg_to_png(svg, scale=scale * DOTS_PER_PIXEL)

    # One template has all XML files. Each starts with <?file NAME?>.
    all_xml = _valid_xml(render(images=images, column_widths=_column_widths, font_size=_font_size))
    for named_xml in all_xml.split("<?file ")[1:]:
        name, _, xml = named_xml.partition("?>")
        files[name] = ('<?xml version="1.0" encoding="UTF-8" standalone="yes"?>' + xml).encode()
    return zip_files(files)


def _column_widths(table: Table) -> list[int]:
    """Return the widths of a table's columns in twips.

    Each column fits its longest word, so that no number is broken. The remaining space goes to the longer cells.
    """
    least_widths = _least_widths(table)
    extra_widths: list[int] = []
    for header, *cells in zip(*table.rows, strict=True):
        longest_cell = min(max(map(len, cells), default=0), LONGEST_LINE)
        extra_widths.append(max(1, longest_cell - _longest_word([header, *cells])))

    spare = max(0, TEXT_WIDTH_TWIPS - sum(least_widths))
    shares = [extra / sum(extra_widths) for extra in extra_widths]
    widths = [least + spare * share for least, share in zip(least_widths, shares, strict=True)]
    return [int(TEXT_WIDTH_TWIPS * width / sum(widths)) for width in widths]


def _font_size(table: Table) -> int:
    """Return the size of a table's text in half points. It is smaller if the longest words would not fit otherwise."""
    margins = CELL_MARGINS * len(table.rows[0])
    share = (TEXT_WIDTH_TWIPS - margins) / max(1, sum(_least_widths(table)) - margins)
    return max(SMALLEST_FONT, min(CELL_FONT, int(CELL_FONT * share)))


def _least_widths(table: Table) -> list[int]:
    return [CELL_MARGINS + CHARACTER_TWIPS * _longest_word(column) for column in zip(*table.rows, strict=True)]


def _longest_word(cells: Sequence[str]) -> int:
    return max(len(word) for cell in cells for word in cell.split(" "))


def _valid_xml(text: str) -> str:
    return FORBIDDEN_IN_XML.sub("\ufffd", text)
