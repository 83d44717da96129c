"""Folders whose files each hold many texts: as the rows of tables, or as the lines of one file for each class."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from ..reading.examples import Case
from ..reading.file_names import is_ignored
from ..reading.problems import Problems
from ..reading.site_splits import SAY_WHICH, TABLE_SUFFIX, mapped_split
from ..reading.splits import closest_split
from .class_folders import all_cases_in

ABOUT_THE_DATA = re.compile(r"(readme|licen[cs]e).*|.*\.(md|pdf|py|ipynb|png|jpe?g|zip)", re.IGNORECASE)
LEAST_LINES = 10  # in the only file of a class; with fewer, it rather is one text


def tables_in(folder: Path, ignore: Sequence[str]) -> list[Case]:
    """Return a case for each table below a folder, or none if most files are texts, which a table only describes."""
    files = [case for case in all_cases_in(folder) if not ABOUT_THE_DATA.fullmatch(case.files[0].name)]
    tables = [case for case in files if TABLE_SUFFIX.search(case.name)]
    if 2 * len(tables) < len(files):
        return []
    return [table for table in tables if not is_ignored(Path(table.path), ignore)]


def with_named_splits(tables: list[Case], split_map: Mapping[str, str], problems: Problems) -> list[Case]:
    """Return the tables with the splits that their paths name, if there are several.

    A table without a split is then left out, because it usually has the rows of all the others again.
    """
    splits = [mapped_split(table, split_map) or closest_split(table.name.split("/")) for table in tables]
    if "train" not in splits or len({*splits} - {""}) < 2:
        return tables
    pairs = [*zip(tables, splits, strict=True)]
    if unnamed := [table.name for table, split in pairs if not split]:
        problems.warnings["a table names no split, and is left out", SAY_WHICH] += unnamed
    return [replace(table, cells={**table.cells, "split": split}) for table, split in pairs if split]


def with_a_text_on_each_line(cases: list[Case], problems: Problems) -> list[Case]:
    """Return a case for each line if every class has one long file in each split. Otherwise a file stays one text."""
    files_per_class = Counter((case.cells["label"], case.cells.get("split")) for case in cases)
    if {*files_per_class.values()} != {1}:
        return cases
    lines_by_case = [_filled_lines(case.cells["text"]) for case in cases]
    if min(map(len, lines_by_case)) < LEAST_LINES:
        return cases

    problems.assume("each class has one file, so each of its lines is read as a text")
    line_cases = list[Case]()
    for case, lines in zip(cases, lines_by_case, strict=True):
        for number, line in lines.items():
            cells = {name: value for name, value in case.cells.items() if name != "file"} | {"text": line}
            line_cases.append(Case(name=f"line {number} of {case.name}", path=case.path, cells=cells, row=cells))
    return line_cases


def _filled_lines(text: str) -> dict[int, str]:
    return {number: line for number, line in enumerate(re.split(r"\r\n|\r|\n", text), 1) if line.strip()}
