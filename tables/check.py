"""Whether a site's table fits a study: green, yellow or red for each column, with what to do about it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from statistics import median

from murmur.protocol.errors import OperatorError

from .columns import Column, Source
from .grid import find
from .read import Table, read_table
from .study import Mapping, Study, check_units, read_columns
from .units import in_name, others
from .values import Value, convert

MOSTLY_MISSING = 0.5
CLEAR_UNITS = ("years", "%", "cm", "kg", "mmHg", "1/min", "/min", "bpm")  # rarely confused with others


class Level(StrEnum):
    """green: fits. yellow: possible, but look at it. red: the column can't be used."""

    GREEN = "green"
    YELLOW = "yellow"
    RED = "red"


@dataclass(frozen=True, kw_only=True, slots=True)
class ColumnCheck:
    """said: for people at the site only, because it may quote the table. values: empty if the column is red."""

    name: str
    level: Level
    said: str = ""
    values: Sequence[Value] = ()


def check_site(mapping: Mapping, study: Study) -> tuple[Table, list[ColumnCheck]]:
    """A site's whole table; columns that it lacks are red. Raises OperatorError for a table that can't be read."""
    try:
        table = read_columns(mapping.table, mapping, [*study.columns])
        return table, check_table(table, study, mapping)
    except OperatorError:
        there = read_table(mapping.table, (), mapping.format).there
        known = [name for name in study.columns if find(there, mapping.name_in_table(name))]
        if not known or len(known) == len(study.columns):
            raise
    table = read_columns(mapping.table, mapping, known)
    found = {column.name: column for column in check_table(table, study.part(known), mapping)}
    listed = ", ".join(name.strip() for name in there if name.strip())
    for name in study.columns.keys() - found.keys():
        said = f"no column {mapping.name_in_table(name)!r}: set from = …; the table has {listed}"
        found[name] = ColumnCheck(name=name, level=Level.RED, said=said)
    return table, [found[name] for name in study.columns]


def check_table(table: Table, study: Study, mapping: Mapping) -> list[ColumnCheck]:
    """Each column of the table, in the study's order."""
    found: list[ColumnCheck] = []
    for name, column in study.columns.items():
        source = mapping.source(name)
        try:
            check_units(table.units, name, column, source)
            values = convert(name, column, table.columns[name], table.rows, source)
        except OperatorError as error:
            hint = _hint(name, column, source, table) if column.range else ""
            said = error.detail + (f". {hint}" if hint else "")
            found.append(ColumnCheck(name=name, level=Level.RED, said=said))
            continue
        said = _doubts(name, column, source, table, values)
        found.append(ColumnCheck(name=name, level=Level.YELLOW if said else Level.GREEN, said=said, values=values))
    return found


def _doubts(name: str, column: Column, source: Source, table: Table, values: Sequence[Value]) -> str:
    known = [value for value in values if value is not None]
    distinct = {*known}
    if not known:
        return "all values are missing"
    if len(known) < MOSTLY_MISSING * len(values):
        return f"{1 - len(known) / len(values):.0%} of the values are missing"
    if len(distinct) == 1 and column.type != "text":
        return f"all values are {known[0]}"
    numbers = [value for value in known if isinstance(value, float)]
    if column.usual and numbers and not column.usual[0] <= (middle := median(numbers)) <= column.usual[1]:
        low, high = column.usual
        usual = f"the median is {middle:.4g} {column.unit}, outside the usual {low:g} to {high:g}"
        hint = _hint(name, column, source, table)
        return usual + (f". {hint}" if hint else "")
    has_unit = source.unit or source.times != 1 or name in table.units or in_name(source.from_)
    if numbers and column.range and not (has_unit or column.usual or column.unit in CLEAR_UNITS):
        for unit, times in others(column.unit, f"{name} {column.label}") if column.unit else ():
            if column.range[0] <= min(numbers) * times and max(numbers) * times <= column.range[1]:
                return f"the values could be in {column.unit} or in {unit}: set unit = … to your table's unit"
    if column.categories and (absent := [c for c in column.categories if c not in distinct]):
        return f"no row has {', '.join(absent)}"
    return ""


@dataclass(frozen=True, slots=True)
class OtherUnit:
    """A unit of the table that would explain its median. middle: in that unit; converted: in the study's."""

    unit: str
    middle: float
    converted: float


def other_unit(
    name: str, column: Column, source: Source, cells: Sequence[str], rows: Sequence[int]
) -> OtherUnit | None:
    """The unit in which a column's median would be a usual one; None if there is none but the stated one."""
    expected = column.usual or column.range
    if not expected or not column.unit:
        return None
    free = column.model_copy(update={"range": None, "usual": None, "type": "number"})
    plain = source.model_copy(update={"unit": "", "times": 1.0})
    try:
        numbers = [v for v in convert(name, free, cells, rows, plain) if isinstance(v, float)]
    except OperatorError:
        return None
    if not numbers:
        return None
    middle, (low, high) = median(numbers), expected
    stated = source.unit or column.unit
    for unit, times in ((column.unit, 1.0), *others(column.unit, f"{name} {column.label}")):
        if low <= middle * times <= high:
            return None if unit == stated else OtherUnit(unit, middle, middle * times)
    return None


def _hint(name: str, column: Column, source: Source, table: Table) -> str:
    found = other_unit(name, column, source, table.columns[name], table.rows)
    if not found:
        return ""
    return (
        f"If the table is in {found.unit}, its median of {found.middle:.4g} is {found.converted:.4g} {column.unit}: "
        f'set unit = "{found.unit}"'
    )
