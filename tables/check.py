"""Whether a site's table fits a study: green, yellow or red for each column, with what to do about it."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from statistics import median

from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml

from .columns import Column, Source, means_not_known
from .grid import clean, find
from .read import Table, read_table
from .study import Mapping, Study, column_values, read_columns
from .units import in_name, molar_mass, others
from .values import Codes, Value, category_codes, convert, to_study_unit

MOSTLY_MISSING = 0.5
EXAMPLES = 3  # values that are shown before and after a guess
CLEAR_UNITS = ("years", "%", "cm", "kg", "mmHg", "1/min", "/min", "bpm")  # rarely confused with others


class Level(StrEnum):
    """green: fits. yellow: possible, but look at it. red: the column can't be used."""

    GREEN = "green"
    YELLOW = "yellow"
    RED = "red"


@dataclass(frozen=True, kw_only=True, slots=True)
class ColumnCheck:
    """said: for people at the site only, because it may quote the table. values: empty if the column is red.

    changes: how many values each rule changed, also for the site only. private: it is yellow only at the site.
    """

    name: str
    level: Level
    said: str = ""
    values: Sequence[Value] = ()
    changes: dict[str, int] = field(default_factory=dict[str, int])
    private: bool = False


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
        if name == study.person:
            said += ". If each row is another person, add a column that numbers the rows"
        found[name] = ColumnCheck(name=name, level=Level.RED, said=said)
    return table, [found[name] for name in study.columns]


def check_table(table: Table, study: Study, mapping: Mapping) -> list[ColumnCheck]:
    """Each column of the table, in the study's order."""
    checks: list[ColumnCheck] = []
    for name, column in study.columns.items():
        source = mapping.source(name)
        cells = table.columns[name]
        try:
            values = column_values(table, name, column, source)
            if name == study.time:
                _check_times(name, values, table.picked.get(name, table.rows))
        except OperatorError as error:
            hint = _hint(name, column, source, table) if column.range else ""
            checks.append(ColumnCheck(name=name, level=Level.RED, said=error.detail + (f". {hint}" if hint else "")))
            continue
        shown = examples(cells, values) if source.guess and name != study.person else ""
        doubts = (
            source.guess and f"not confirmed: {source.guess}" + (f" ({shown})" if shown else ""),
            "" if source.confirmed else _contradiction(name, column, source, table),
            table.doubts.get(name, ""),
            _labelled_numbers(column, source, table.labels.get(name, {}), cells, values),
            _missing_or_category(column, source, cells, values),
            _doubts(name, column, source, table, values),
        )
        message = ". ".join(filter(None, (*doubts, _absent_values(column, source, values))))
        level = Level.YELLOW if message else Level.GREEN
        changes = _changes(name, column, source, cells, values)
        private = bool(message) and not any(doubts)
        checks.append(
            ColumnCheck(name=name, level=level, said=message, values=values, changes=changes, private=private)
        )
    return checks


def examples(cells: Sequence[str], values: Sequence[Value]) -> str:
    """A few values before and after their conversion, changed ones first."""
    pairs = dict.fromkeys(zip(cells, values, strict=True))
    texts = [(clean(cell), _shown(value)) for cell, value in pairs if cell.strip()]
    texts.sort(key=lambda pair: pair[0] == pair[1])
    return ", ".join(f"{before} → {after}" for before, after in texts[:EXAMPLES])


def _check_times(name: str, values: Sequence[Value], rows: Sequence[int]) -> None:
    for row, value in zip(rows, values, strict=True):
        if isinstance(value, float) and value < 0:
            raise OperatorError(f"{name}, row {row}: the time {value:g} is negative: correct it, or set missing = […]")


def _shown(value: Value) -> str:
    return "missing" if value is None else value if isinstance(value, str) else f"{value:.6g}"


def _changes(
    name: str, column: Column, source: Source, cells: Sequence[str], values: Sequence[Value]
) -> dict[str, int]:
    changes = Counter[str]()
    replaced = Codes(source.values)
    for (cell, value), count in Counter(zip(cells, values, strict=True)).items():
        if value is None and cell.strip():
            changes[f"{clean(cell)} → missing"] += count
        elif (meaning := replaced.get(cell)) is not None or (column.categories and value and clean(cell) != value):
            changes[f"{clean(cell)} → {value if column.categories else meaning}"] += count
    if column.type in ("number", "whole") and not (change := to_study_unit(name, column, source)).is_identity:
        rule = f"{source.unit} → {column.unit}, " if source.unit and column.unit else ""
        rule += f"× {change.times:.5g}" + (f" {change.plus:+.5g}" if change.plus else "")
        rule += f" ({change.grams:g} g/mol)" if change.grams else ""
        changes[rule + (", rounded" if column.type == "whole" else "")] = sum(value is not None for value in values)
    return dict(changes)


def _contradiction(name: str, column: Column, source: Source, table: Table) -> str:
    """What the names in the table say against the mapping."""
    own = find(table.there, name)
    if source.from_ and own and own != find(table.there, source.from_) and not source.from_.isdigit():
        return f"this is read from {source.from_!r}, but the table has a column {name!r}: remove from, or confirm it"
    ours = molar_mass(f"{name} {column.label}")
    theirs = molar_mass(source.from_)
    if ours and theirs and ours != theirs and column.unit and source.times == 1:
        is_mass = "g/" in (source.unit or column.unit)
        if is_mass and not to_study_unit(name, column, source).grams:
            return f"{source.from_!r} names another substance: correct from, set times = …, or confirm it"
    categories = category_codes(column)
    replaced = Codes(source.values)
    for code, label in table.labels.get(name, {}).items() if column.labels else ():
        category = categories.get(code)
        if category in column.labels and replaced.get(code) is None and categories.get(label) is None:
            meaning = column.labels[category]
            return f"{code} is {label!r} in the file and {meaning!r} in the study: set values, or confirm it"
    return ""


def _labelled_numbers(
    column: Column, source: Source, labels: dict[str, str], cells: Sequence[str], values: Sequence[Value]
) -> str:
    """Numbers with a label in the file may be codes. Confirming doesn't settle labels such as "Not stated"."""
    if not labels or column.type not in ("number", "whole"):
        return ""
    counts = Counter(cell for cell, value in zip(cells, values, strict=True) if value is not None and cell in labels)
    codes = [code for code in counts if Codes(source.values).get(code) is None]
    unknown = [code for code in codes if means_not_known(labels[code])]
    if not (codes := unknown or ([] if source.confirmed else codes)):
        return ""
    listed = ", ".join(f"{code} is {labels[code]!r} ({counts[code]} rows)" for code in codes)
    if not unknown:
        return f"in the file, {listed}: set missing = […] for codes that mean not known, or confirm the column"
    kept = toml.value({code: code for code in codes})
    return f"in the file, {listed}: set missing = {toml.value(codes)}, or values = {kept} to use it as a number"


def _missing_or_category(column: Column, source: Source, cells: Sequence[str], values: Sequence[Value]) -> str:
    """A category that is labelled as missing, and NA among abbreviations such as EU and APAC."""
    if source.confirmed or column.type != "category":
        return ""
    pairs = dict.fromkeys(zip(map(clean, cells), values, strict=True))
    if unknown := [cell for cell, value in pairs if means_not_known(column.labels.get(str(value), ""))]:
        return (
            f"a category that is labelled as not known gets its own estimate: set missing = {toml.value(unknown)} to "
            "leave its rows out, or confirm the column"
        )
    is_undeclared = ("NA", None) in pairs and "NA" not in map(str.upper, (*column.missing, *source.missing))
    if is_undeclared and all(re.fullmatch("[A-Z]{2,5}", category) for category in column.categories):
        return 'NA is read as missing: set missing = ["NA"] if that is right, or add it to the study\'s categories'
    return ""


def _doubts(name: str, column: Column, source: Source, table: Table, values: Sequence[Value]) -> str:
    known = [value for value in values if value is not None]
    if len(known) < MOSTLY_MISSING * len(values) and not source.confirmed:
        share = f"{1 - len(known) / len(values):.0%} of the" if known else "all"
        return f"{share} values are missing: confirm the column if that is right"
    numbers = [value for value in known if isinstance(value, float)]
    if column.usual and numbers and not column.usual[0] <= (middle := median(numbers)) <= column.usual[1]:
        low, high = column.usual
        usual = f"the median is {middle:.4g} {column.unit}, outside the usual {low:g} to {high:g}"
        hint = _hint(name, column, source, table)
        return usual + (f". {hint}" if hint else "")
    has_unit = source.unit or source.times != 1 or name in table.units or in_name(source.from_)
    may_be_shares = column.unit == "%" and not (has_unit or column.usual) and max(map(abs, numbers), default=2) <= 1
    if may_be_shares and not any("%" in cell for cell in table.columns[name]):
        return 'no value is above 1 %: set unit = "1" if 0.55 means 55 %, or unit = "%"'
    if numbers and column.range and not (has_unit or column.usual or column.unit in CLEAR_UNITS):
        for unit, change in others(column.unit, f"{name} {column.label}") if column.unit else ():
            if column.range[0] <= change(min(numbers)) and change(max(numbers)) <= column.range[1]:
                return f"the values could be in {column.unit} or in {unit}: set unit = … to your table's unit"
    return ""


def _absent_values(column: Column, source: Source, values: Sequence[Value]) -> str:
    """Which values a site has is a finding about its patients, so the coordinator doesn't learn of this doubt."""
    if source.confirmed or not (distinct := {*values} - {None}):
        return ""
    if len(distinct) == 1 and column.type != "text":
        return f"all values are {distinct.pop()}: confirm the column if that is right"
    absent = [c for c in column.categories if c not in distinct and not means_not_known(column.labels.get(c, ""))]
    if absent:
        listed = ", ".join(f"{code} ({column.labels[code]})" if code in column.labels else code for code in absent)
        return f"no row has {listed}: set values = {{ … }} if your codes differ from the study's, or confirm the column"
    return ""


@dataclass(frozen=True, slots=True)
class OtherUnit:
    """A unit of the table that would explain its median. middle: in that unit; converted: in the study's."""

    unit: str
    middle: float
    converted: float


def other_units(
    name: str, column: Column, source: Source, cells: Sequence[str], rows: Sequence[int]
) -> list[OtherUnit]:
    """The units in which a column's median would be a usual one; none if it is usual in the stated one."""
    expected = column.usual or column.range
    if not expected or not column.unit:
        return []
    free = column.model_copy(update={"range": None, "usual": None, "type": "number"})
    plain = source.model_copy(update={"unit": "", "times": 1.0})
    try:
        numbers = [v for v in convert(name, free, cells, rows, plain) if isinstance(v, float)]
    except OperatorError:
        return []
    if not numbers:
        return []
    middle = median(numbers)
    (low, high) = expected
    units = [OtherUnit(unit, middle, change(middle)) for unit, change in others(column.unit, f"{name} {column.label}")]
    fitting = [one for one in (OtherUnit(column.unit, middle, middle), *units) if low <= one.converted <= high]
    return [] if any(one.unit == (source.unit or column.unit) for one in fitting) else fitting


def _hint(name: str, column: Column, source: Source, table: Table) -> str:
    return ". ".join(
        f"If the table is in {one.unit}, its median of {one.middle:.4g} is {one.converted:.4g} {column.unit}: "
        f'set unit = "{one.unit}"'
        for one in other_units(name, column, source, table.columns[name], table.rows)
    )
