"""A section's tables with its warnings and notes as LaTeX, Markdown and plain text. Every text stays text."""

from collections.abc import Sequence
from dataclasses import replace

from .parts import Section, Table

_GAP = "  "  # between the columns of plain text
_LATEX_ESCAPES = str.maketrans(
    {character: f"\\{character}" for character in "&%$#_{}"}
    # After the line break that ends a row, a bracket or a star would be read as its argument.
    | {character: f"{{{character}}}" for character in "[]*"}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "`": r"\textasciigrave{}"}
    | {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}"}
    | {"±": r"$\pm$", "−": "$-$", "–": "--", "…": r"\ldots{}"}
)
_MARKDOWN_ESCAPES = str.maketrans(
    {character: f"\\{character}" for character in "\\`*_[]|#"}
    # Not all renderers accept a backslash before these.
    | {"&": "&amp;", "<": "&lt;", ">": "&gt;", "~": "&#126;", "$": "&#36;"}
)


def section_latex(section: Section) -> str:
    """Return a floating table for each of a section's tables, with the remarks below it."""
    lines = [r"% Needs \usepackage{booktabs,graphicx}"]
    for table in _tables(section):
        header, *body = [" & ".join(map(_escape_latex, row)) + r" \\" for row in table.rows]
        alignment = "l" + "r" * (len(table.rows[0]) - 1)
        lines += [r"\begin{table}", r"\centering\small", rf"\caption{{{_escape_latex(table.caption)}}}"]
        lines.append(r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%")  # shrinks a wide table
        lines += [rf"\begin{{tabular}}{{{alignment}}}", r"\toprule", header, r"\midrule", *body, r"\bottomrule"]
        lines += [r"\end{tabular}}", r"\par\smallskip\footnotesize\raggedright"]
        lines += [_escape_latex(remark) + r"\par" for remark in _remarks(section)]
        lines.append(r"\end{table}")
    return "\n".join(lines) + "\n"


def section_markdown(section: Section) -> str:
    """Return a section's tables, each below its caption, and a list of the remarks."""
    lines: list[str] = []
    for table in _tables(section):
        header, *body = [f"| {' | '.join(map(_escape_markdown, row))} |" for row in table.rows]
        alignment = "|---|" + "---:|" * (len(table.rows[0]) - 1)
        lines += [_escape_markdown(table.caption), "", header, alignment, *body, ""]
    lines += [f"- {_escape_markdown(remark)}" for remark in _remarks(section)]
    return "\n".join(lines) + "\n"


def section_text(section: Section) -> str:
    """Return a section's tables with aligned columns, and the remarks."""
    lines: list[str] = []
    for table in _tables(section):
        lines += [table.caption, *_aligned(table.rows), ""]
    return "\n".join([*lines, *_remarks(section)])


def split_tables(section: Section, width: int) -> Section:
    """Return a section with only its tables. Those that are too wide for a terminal continue in further tables."""
    parts: list[Table] = []
    for table in _tables(section):
        names, *columns = zip(*table.rows, strict=True)
        pieces = [[names]]
        for column in columns:
            needed_width = sum(max(map(len, cells)) + len(_GAP) for cells in (*pieces[-1], column))
            if needed_width > width and len(pieces[-1]) > 1:
                pieces.append([names])
            pieces[-1].append(column)

        for number, piece in enumerate(pieces):
            caption = f"{table.caption}, continued" if number else table.caption
            parts.append(Table(table.name, caption, list(zip(*piece, strict=True))))
    return replace(section, parts=parts)


def _tables(section: Section) -> list[Table]:
    return [part for part in section.parts if isinstance(part, Table)]


def _remarks(section: Section) -> list[str]:
    return [*section.warnings, *section.notes]


def _aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines: list[str] = []
    for row in rows:
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        lines.append(_GAP.join(cells).rstrip())
    return lines


def _escape_latex(text: str) -> str:
    return _one_line(text).translate(_LATEX_ESCAPES)


def _escape_markdown(text: str) -> str:
    return _one_line(text).translate(_MARKDOWN_ESCAPES)


def _one_line(text: str) -> str:
    printable = "".join(character if character.isprintable() else " " for character in text)
    return " ".join(printable.split())
