"""Turn a PACS export and a spreadsheet into a table of cases for the task `images`."""

import csv
import shutil
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.protocol.export import escape_cell
from murmur.tables.values import unambiguous

from ..reading.problems import Unusable
from .conversion import write_series
from .identifiers import People, doubts_about_people
from .matching import match
from .report import Outcome, Report
from .series import Progress, Series, find_series, select_series
from .sheet import Row, Sheet, read_sheet

TABLE = "cases.csv"
REPORT = "report.csv"
IMAGES = "images"


@dataclass(frozen=True, kw_only=True, slots=True)
class ImportedCase:
    """A row of the table. `file` is relative to the table."""

    file: str
    person: str
    row: Row
    series: Series


@dataclass(frozen=True, kw_only=True, slots=True)
class ImportResult:
    """The result of an import. Without cases, no table was written."""

    cases: list[ImportedCase]
    sheet: Sheet
    report: Report


def import_export(
    export: Path,
    labels: Path,
    out: Path,
    *,
    key: str = "",
    descriptions: Sequence[str] = (),
    sheet_name: str = "",
    progress: Progress = lambda step: None,
) -> ImportResult:
    """Write the series that have a row in a spreadsheet into a new folder, with a table of cases and a report.

    The table is written last, so it exists only if the import has finished.

    Args:
        export: A folder with DICOM files at any depth.
        labels: The spreadsheet.
        out: The new folder. It may exist if it has nothing but the report of an import without cases.
        key: "TAG" or "TAG=COLUMN", by which rows and series are joined. The default is found from the column names.
        descriptions: If given, only series with one of these descriptions are used. `*` stands for any text.
        sheet_name: The sheet of a workbook.
        progress: Receives the current step in words.

    Raises:
        OperatorError: The export is not a folder, `out` is in use, or the spreadsheet can't be used.
    """
    if not export.is_dir():
        raise OperatorError(f"{export} is not a folder: name the folder with the DICOM files, and unpack archives")
    if out.exists() and (not out.is_dir() or any(path.name != REPORT for path in out.iterdir())):
        raise OperatorError(f"{out} exists and is not empty: delete it, or name a new folder with --out")
    sheet = read_sheet(labels, key, sheet_name)
    out.mkdir(mode=0o750, parents=True, exist_ok=True)

    report = Report(notes=list(sheet.notes))
    all_series = find_series(export, report, progress)
    selected = select_series(all_series, descriptions, report)
    matches = match(all_series, selected, sheet, report)

    (out / IMAGES).mkdir()
    try:
        cases = _write_cases(matches, People(all_series), out, report, progress)
        report.notes += _doubts(cases)
        report.write(out / REPORT)
        if cases:
            _write_table(cases, sheet, out)
    finally:
        if not (out / TABLE).exists():  # the same command can then run again
            shutil.rmtree(out / IMAGES)
    return ImportResult(cases=cases, sheet=sheet, report=report)


def _write_cases(
    matches: dict[Series, Row], people: People, out: Path, report: Report, progress: Progress
) -> list[ImportedCase]:
    """Write the files of the matched series, and add the outcome of each to the report."""
    cases: list[ImportedCase] = []
    padded: list[Series] = []
    for number, (series, row) in enumerate(matches.items(), 1):
        progress(f"Converting series {number:,} of {len(matches):,}")
        try:
            person = people.person_of(series, row)
            paths, has_new_padding = write_series(series, out / IMAGES)
        except Unusable as error:
            report.entries.append(series.entry(Outcome.REFUSED, *error.args))
            continue

        files = [path.relative_to(out).as_posix() for path in paths]
        cases += [ImportedCase(file=file, person=person, row=row, series=series) for file in files]
        kind = f'{"2D" if series.is_2d else "3D"} {series.first.modality} "{series.first.description}"'
        report.entries.append(series.entry(Outcome.IMPORTED, kind, file=" ".join(files)))
        if has_new_padding:
            padded.append(series)

    if padded:
        report.notes.append(
            f"scans with padding: {len(padded):,}, such as {padded[0].location}. It got the scan's lowest other value"
        )
    return cases


def _doubts(cases: list[ImportedCase]) -> list[str]:
    """Return notes on what the user should check in the imported cases."""
    doubts = doubts_about_people({case.series: case.person for case in cases})

    images_by_row = Counter(case.row.number for case in cases)
    if shared_rows := [number for number, images in images_by_row.items() if images > 1]:
        doubts.append(
            f"rows with several 2D images: {len(shared_rows):,}, such as row {shared_rows[0]}. "
            "Each image is a case with the row's labels"
        )
    if single_slices := [case.series for case in cases if case.series.is_2d and case.series.first.planes]:
        doubts.append(
            f"series with only one slice: {len(single_slices):,}, such as {single_slices[0].location}. "
            "They are 2D cases. If they should be scans, export them again"
        )
    return doubts


def _write_table(cases: list[ImportedCase], sheet: Sheet, out: Path) -> None:
    """Write the table in one step. Cells that a spreadsheet would compute are escaped, but not labels such as +."""
    draft = out / IMAGES / "table.part"
    with draft.open("w", encoding="utf-8-sig", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["file", "person", *map(escape_cell, sheet.label_columns)])
        for case in sorted(cases, key=lambda case: case.row.number):
            texts = map(unambiguous, case.row.labels)
            labels = [escape_cell(text) if text.strip("+-/ ") else text for text in texts]
            writer.writerow([case.file, escape_cell(case.person), *labels])
    draft.rename(out / TABLE)
