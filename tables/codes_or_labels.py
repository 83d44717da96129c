"""Columns whose values fit both as the study's codes and as its labels, and mean other categories in each reading.

If the codes 1 to 7 have the labels 0 to 6, only a 0 or a 7 shows which of the two a table has.
"""

from collections.abc import Iterable, Mapping

from murmur.protocol.category_names import two_readings
from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml

from .columns import Column, Source, means_not_known
from .values import Codes


def check_one_reading(
    name: str, column: Column, source: Source, cells: Iterable[str], file_labels: Mapping[str, str]
) -> None:
    """Raise OperatorError, with the mapping for each reading, if nothing says whether the cells are codes or labels.

    Args:
        name: The column's name in the study.
        column: Its definition.
        source: The site's mapping. A cell that it replaces or declares as missing is not in doubt.
        cells: All of the column's cells.
        file_labels: The file's own label for each code. If it is the study's label, the cell is a code.
    """
    if not column.labels and not column.codes:
        return
    as_codes = {code: code for code in column.categories}
    as_labels = {column.labels.get(code, code): code for code in column.categories}
    by_code = Codes(as_codes)
    by_label = Codes(as_labels)
    declared = Codes({code: code for code in (*source.values, *source.missing, *column.missing)})

    code_by_cell = {cell: code for cell in set(cells) if (code := by_code.get(cell)) and declared.get(cell) is None}
    for code in sorted(code_by_cell.values()):
        if column.codes.get(code, code) != code:
            raise OperatorError(
                f"{code} is a category of {name}, and in the study's codes it stands for {column.codes[code]}. Set "
                f"values = {toml.value(as_codes)} for the former, or values = {toml.value(column.codes)} for the latter"
            )

    # A table of labels may still write "not assessed" as 9.
    known_cells = [cell for cell, code in code_by_cell.items() if not means_not_known(column.labels.get(code, ""))]
    if any(by_label.get(cell) is None for cell in known_cells):
        return  # one cell can only be a code, so all are

    for cell, code in sorted(code_by_cell.items()):
        readings = two_readings(code, column.categories, column.labels)
        if readings and by_label.get(file_labels.get(cell, "")) != code:
            raise OperatorError(
                f"{readings.describe(name)}. If the table has codes, set values = {toml.value(as_codes)}. If it has "
                f"labels, set values = {toml.value(as_labels)}"
            )
