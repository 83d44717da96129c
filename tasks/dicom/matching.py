"""Join the series of an export with the rows of a spreadsheet. Where several could be meant, none is chosen."""

from collections import defaultdict

from ..reading.problems import Unusable
from .identifiers import Identifiers, is_placeholder
from .report import Outcome, Report
from .series import Series
from .sheet import Row, Sheet


def match(all_series: list[Series], selected: list[Series], sheet: Sheet, report: Report) -> dict[Series, Row]:
    """Return the row of each selected series that has exactly one, and add other series and rows to the report."""
    identifiers: dict[str, Identifiers] = {}
    for tag in sheet.identifier_columns:
        values = [series.identifiers[tag] for series in all_series]
        identifiers[tag] = Identifiers(values, [row.identifiers[tag] for row in sheet.rows])

    series_by_value = defaultdict[str, list[Series]](list)
    for series in selected:
        series_by_value[series.identifiers[sheet.key]].append(series)
    exported_values = {series.identifiers[sheet.key] for series in all_series}

    matches: dict[Series, Row] = {}
    for value, rows in _rows_by_value(sheet, identifiers[sheet.key], report).items():
        candidates = series_by_value.pop(value, [])
        if not candidates:
            if value in exported_values:
                cause, remedy = "--series selects none of its series", "repeat --series with another description"
            else:
                cause, remedy = f"no image has this {sheet.key}", "correct the row, or export its images"
            for row in rows:
                report.add(Outcome.UNMATCHED, "row", sheet.name_of(row), cause, remedy)
            continue

        try:
            _require_agreement(rows, candidates, sheet, identifiers)
            _require_one_case(candidates, sheet.key)
        except Unusable as error:
            for row in rows:
                report.add(Outcome.REFUSED, "row", sheet.name_of(row), *error.args)
            report.entries += [series.entry(Outcome.REFUSED, *error.args) for series in candidates]
            continue

        first_row, *repeated_rows = rows
        matches |= dict.fromkeys(candidates, first_row)
        for row in repeated_rows:
            report.add(Outcome.SKIPPED, "row", sheet.name_of(row), "a repetition of an earlier row")

    for unmatched in series_by_value.values():
        for series in unmatched:
            cause = f"no usable row has its {sheet.key}"
            report.entries.append(series.entry(Outcome.UNMATCHED, cause, "add a row, if it should be a case"))

    if restored := identifiers[sheet.key].restored:
        cell, value = next(iter(restored.items()))
        report.notes.append(f"identifiers matched without their leading zeros: {len(restored):,}, as {cell} to {value}")
    return matches


def _rows_by_value(sheet: Sheet, identifiers: Identifiers, report: Report) -> dict[str, list[Row]]:
    """Group the rows by their key, as the export spells it. Rows without a usable key are added to the report."""
    rows_by_value = defaultdict[str, list[Row]](list)
    for row in sheet.rows:
        cell = row.identifiers[sheet.key]
        try:
            if is_placeholder(cell):
                raise Unusable(f"the {sheet.key} is missing or a placeholder", "fill it in, or join by another column")
            rows_by_value[identifiers.look_up(cell)].append(row)
        except Unusable as error:
            report.add(Outcome.REFUSED, "row", sheet.name_of(row), *error.args)
    return rows_by_value


def _require_agreement(
    rows: list[Row], candidates: list[Series], sheet: Sheet, identifiers: dict[str, Identifiers]
) -> None:
    """Raise Unusable if the rows of one key contradict each other, or if their other identifiers aren't the files'."""
    contents = {(row.person, *map(str.strip, row.labels)) for row in rows}
    if len(contents) > 1:
        remedy = "keep one row, with a column for each finding, or join by a more specific column"
        raise Unusable(f"rows with the same {sheet.key} differ", remedy)

    for tag, column in sheet.identifier_columns.items():
        cells = [row.identifiers[tag] for row in rows if not is_placeholder(row.identifiers[tag])]
        values = {series.identifiers[tag] for series in candidates if not is_placeholder(series.identifiers[tag])}
        if values and any({identifiers[tag].look_up(cell)} != values for cell in cells):
            remedy = "correct the row, or delete the column if the files have pseudonyms"
            raise Unusable(f"the column '{column}' differs from the {tag} of the files", remedy)


def _require_one_case(candidates: list[Series], key: str) -> None:
    """Raise Unusable unless the series are one scan, or the 2D images of one study."""
    if len({series.identifiers["PatientID"] for series in candidates}) > 1:
        raise Unusable(f"several patients have the same {key}", "join by a column SeriesInstanceUID")
    if len({series.identifiers["StudyInstanceUID"] for series in candidates}) > 1:
        columns = "AccessionNumber or StudyInstanceUID" if key == "PatientID" else "StudyInstanceUID"
        raise Unusable(f"several studies have the same {key}", f"join by a column {columns}")

    are_pictures = all(series.is_2d and not series.first.planes for series in candidates)
    if len(candidates) > 1 and not are_pictures:
        remedy = 'select one with --series "DESCRIPTION", or join by a column SeriesInstanceUID'
        raise Unusable("several series fit one row", remedy)
