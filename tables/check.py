"""Whether a site's table fits a study: green, yellow or red for each column, with what to do about it."""

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from statistics import median

from murmur.protocol.data_contract import refuse_data
from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml

from .columns import Column, Source, contradicts_answer, means_not_known
from .dates import suspect_dates
from .grid import clean, find
from .read import Table, read_table
from .scales import labelled_scale, labels_in_title, special_codes
from .study import Mapping, Study, column_values, read_columns
from .units import Conversion, alternative_units, find_conversion, molar_mass, unit_in_name
from .values import Codes, Value, category_codes, convert, numbers_as_written, to_study_unit

MOSTLY_MISSING = 0.5  # a column with a smaller share of known values is yellow
EXAMPLES = 3  # values that are shown before and after a guess
CLEAR_UNITS = ("years", "%", "cm", "kg", "mmHg", "1/min", "/min", "bpm")  # rarely confused with others


class Level(StrEnum):
    """How well a column fits: green fits, yellow can be used but needs a person's attention, red can't be used."""

    GREEN = "green"
    YELLOW = "yellow"
    RED = "red"


@dataclass(frozen=True, kw_only=True, slots=True)
class ColumnCheck:
    """The result of checking one column of a site's table against the study.

    Attributes:
        name: The column's name in the study.
        level: How well it fits.
        message: The problem and its remedy. It may quote the table, so it is only for people at the site.
        values: The converted values, or none if the column is red.
        changes: How many values each rule changed. This is also only for the site.
        private: Whether the column is yellow only at the site, because the reason is a finding about its patients.
    """

    name: str
    level: Level
    message: str = ""
    values: Sequence[Value] = ()
    changes: dict[str, int] = field(default_factory=dict[str, int])
    private: bool = False


@dataclass(frozen=True, slots=True)
class OtherUnit:
    """A unit in which the median of a table's column would be plausible.

    Attributes:
        unit: The unit that the table may be in.
        median: The median as the table has it.
        converted: The median in the study's unit, if the table is in `unit`.
    """

    unit: str
    median: float
    converted: float


def check_site(mapping: Mapping, study: Study) -> tuple[Table, list[ColumnCheck]]:
    """Read a site's table, and check each of the study's columns in it. Columns that the table lacks are red.

    Returns:
        The study's columns that the table has, and a check for every column, in the study's order.

    Raises:
        OperatorError: The table can't be read, or has none of the columns.
    """
    try:
        table = read_columns(mapping.table, mapping, list(study.columns))
        return table, check_table(table, study, mapping)
    except OperatorError:
        # Continue only if some, but not all, columns are missing.
        header = read_table(mapping.table, (), mapping.format).header_names
        present = [name for name in study.columns if find(header, mapping.name_in_table(name))]
        if not present or len(present) == len(study.columns):
            raise

    table = read_columns(mapping.table, mapping, present)
    checks = {check.name: check for check in check_table(table, study.part(present), mapping)}

    listed_header = ", ".join(name.strip() for name in header if name.strip())
    for name in study.columns.keys() - checks.keys():
        message = f"no column {mapping.name_in_table(name)!r}: set from = …; the table has {listed_header}"
        if name == study.person:
            message += ". If each row is another person, add a column that numbers the rows"
        else:
            message += ". If it was never recorded, add an empty column"
        checks[name] = ColumnCheck(name=name, level=Level.RED, message=message)
    return table, [checks[name] for name in study.columns]


def check_table(table: Table, study: Study, mapping: Mapping) -> list[ColumnCheck]:
    """Check each of the study's columns in a table that has them all, in the study's order."""
    names_by_origin: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for name in study.columns:
        names_by_origin[_origin(mapping, name)].append(name)

    checks: list[ColumnCheck] = []
    for name in study.columns:
        twins = [other for other in names_by_origin[_origin(mapping, name)] if other != name]
        checks.append(_check_column(table, study, name, mapping.source(name), twins))
    return checks


def _origin(mapping: Mapping, name: str) -> tuple[str, str]:
    """Return what is equal for two of a study's columns if they get the same cells."""
    return clean(mapping.name_in_table(name)).casefold(), mapping.source(name).pick


def refuse_red_columns(checks: Sequence[ColumnCheck], map_file: Path) -> None:
    """Raise ContractViolated if a column is red. Its name may leave the site; the details stay there."""
    failed = [check for check in checks if check.level == Level.RED]
    refuse_data({f"{check.name}: does not fit the study": f"{map_file}: {check.message}" for check in failed})


def conversion_examples(cells: Sequence[str], values: Sequence[Value]) -> str:
    """Return a few cells with the values that they become, as in "m → male". Changed ones come first."""
    distinct_pairs = dict.fromkeys(zip(cells, values, strict=True))
    examples = [(clean(cell), _format_value(value)) for cell, value in distinct_pairs if cell.strip()]
    examples.sort(key=lambda example: example[0] == example[1])
    return ", ".join(f"{before} → {after}" for before, after in examples[:EXAMPLES])


def states_unit(name: str, column: Column, source: Source, table: Table) -> bool:
    """Return whether the mapping or the table says in which unit a column is.

    A unit in the file's label of the column is not checked elsewhere, so it only counts if it is the study's.
    """
    if source.unit or source.times != 1 or name in table.units or unit_in_name(source.from_):
        return True

    for title in (source.from_ or name, table.titles.get(name, "")):
        unit = unit_in_name(title)
        conversion = find_conversion(unit, column.unit, f"{name} {column.label}") if unit else None
        if conversion and conversion.is_identity:
            return True
    return False


def other_units(
    name: str, column: Column, source: Source, cells: Sequence[str], rows: Sequence[int]
) -> list[OtherUnit]:
    """Return the units in which the median of a column's cells would be within its usual range, or else its range.

    The list is empty if the unit of the mapping or the study already fits, or if the cells are not numbers.
    """
    expected_range = column.usual or column.range
    if not expected_range or not column.unit:
        return []

    # Read the numbers as they stand, without limits or conversion.
    unlimited_column = column.model_copy(update={"range": None, "usual": None, "type": "number"})
    unconverted_source = source.model_copy(update={"unit": "", "times": 1.0})
    try:
        values = convert(name, unlimited_column, cells, rows, unconverted_source)
    except OperatorError:
        return []
    numbers = [value for value in values if isinstance(value, float)]
    if not numbers:
        return []

    table_median = median(numbers)
    # The study's unit is a candidate too. The name and label identify the substance, for converting mass to moles.
    candidates = [OtherUnit(column.unit, table_median, table_median)]
    for unit, conversion in alternative_units(column.unit, f"{name} {column.label}"):
        candidates.append(OtherUnit(unit, table_median, conversion(table_median)))

    low, high = expected_range
    fitting = [candidate for candidate in candidates if low <= candidate.converted <= high]
    mapped_unit = source.unit or column.unit
    return [] if any(candidate.unit == mapped_unit for candidate in fitting) else fitting


def _check_column(table: Table, study: Study, name: str, source: Source, twins: Sequence[str]) -> ColumnCheck:
    """Convert one column, and rate it: red if a value is refused, yellow if anything is in doubt, or else green.

    `twins` are the study's other columns that come from the same column of the table.
    """
    column = study.columns[name]
    cells = table.columns[name]
    try:
        values = column_values(table, name, column, source)
        if name == study.time:
            row_numbers = table.joined_row_numbers.get(name, table.rows)
            _check_times(name, values, row_numbers)
    except OperatorError as error:
        message = error.detail
        if column.range:
            message = _with_unit_hints(message, name, column, source, table)
        return ColumnCheck(name=name, level=Level.RED, message=message)

    guess_doubt = ""
    if source.guess:
        guess_doubt = f"not confirmed: {source.guess}"
        examples = "" if name == study.person else conversion_examples(cells, values)
        if examples:
            guess_doubt += f" ({examples})"

    # Each doubt is a message, or "". The coordinator may learn that a column is yellow, except for the private doubt.
    doubts = (
        guess_doubt,
        f"the same column of the table also serves {', '.join(twins)}" if twins and not source.confirmed else "",
        "" if source.confirmed else _naming_doubt(name, column, source, table),
        _reversed_answers_doubt(name, column, source, table.labels.get(name, {})),
        table.doubts.get(name, ""),
        _labelled_values_doubt(column, source, table.labels.get(name, {}), cells, values),
        _outside_scale_doubt(name, source, table, values),
        _missing_or_category_doubt(column, source, cells, values),
        _placeholder_date_doubt(column, source, values),
        _mostly_missing_doubt(source, values) or _unit_doubt(name, column, source, table, values),
    )
    private_doubt = _absent_values_doubt(column, source, values)
    message = ". ".join(doubt for doubt in (*doubts, private_doubt) if doubt)

    return ColumnCheck(
        name=name,
        level=Level.YELLOW if message else Level.GREEN,
        message=message,
        values=values,
        changes=_count_changes(name, column, source, cells, values),
        private=bool(private_doubt) and not any(doubts),
    )


def _check_times(name: str, values: Sequence[Value], rows: Sequence[int]) -> None:
    for row, value in zip(rows, values, strict=True):
        if isinstance(value, float) and value < 0:
            raise OperatorError(f"{name}, row {row}: the time {value:g} is negative: correct it, or set missing = […]")


def _format_value(value: Value) -> str:
    if value is None:
        return "missing"
    return value if isinstance(value, str) else f"{value:.6g}"


def _count_changes(
    name: str, column: Column, source: Source, cells: Sequence[str], values: Sequence[Value]
) -> dict[str, int]:
    """Return how many cells each rule has changed, by a description such as "-9 → missing" or "m → male".

    A conversion of the unit is one rule, which applies to all known values.
    """
    changes = Counter[str]()
    replacements = Codes(source.values)  # the mapping's value for a cell; ignores case, and takes 1.0 for 1
    for (cell, value), count in Counter(zip(cells, values, strict=True)).items():
        if value is None and cell.strip():
            changes[f"{clean(cell)} → missing"] += count
            continue
        replacement = replacements.get(cell)
        is_respelled = column.categories and value and clean(cell) != value
        if replacement is not None or is_respelled:
            changes[f"{clean(cell)} → {value if column.categories else replacement}"] += count

    if column.type in ("number", "whole"):
        conversion = to_study_unit(name, column, source)
        if not conversion.is_identity:
            changes[_describe_conversion(conversion, column, source)] = sum(value is not None for value in values)
    return dict(changes)


def _describe_conversion(conversion: Conversion, column: Column, source: Source) -> str:
    """Return a description such as "mg/dL → mmol/L, × 0.025863 (386.65 g/mol)"."""
    description = f"× {conversion.times:.5g}"
    if source.unit and column.unit:
        description = f"{source.unit} → {column.unit}, {description}"
    if conversion.plus:
        description += f" {conversion.plus:+.5g}"
    if conversion.molar_mass:
        description += f" ({conversion.molar_mass:g} g/mol)"
    if column.type == "whole":
        description += ", rounded"
    return description


def _naming_doubt(name: str, column: Column, source: Source, table: Table) -> str:
    """Return the first way in which the table's own names and labels contradict the mapping, or ""."""
    # The mapping reads another column, although the table has one with the study's name.
    same_name = find(table.header_names, name)
    if (
        source.from_
        and same_name
        and same_name != find(table.header_names, source.from_)
        and not source.from_.isdigit()
    ):
        return f"this is read from {source.from_!r}, but the table has a column {name!r}: remove from, or confirm it"

    # The table gives the mass of another substance, and no conversion accounts for that.
    study_molar_mass = molar_mass(f"{name} {column.label}")
    table_molar_mass = molar_mass(source.from_)
    substances_differ = study_molar_mass and table_molar_mass and study_molar_mass != table_molar_mass
    if substances_differ and column.unit and source.times == 1:
        is_mass = "g/" in (source.unit or column.unit)
        if is_mass and not to_study_unit(name, column, source).molar_mass:
            return f"{source.from_!r} names another substance: correct from, set times = …, or confirm it"

    # The file gives one of the study's codes a label that the study doesn't know.
    if column.labels:
        categories = category_codes(column)
        replacements = Codes(source.values)
        for code, label in table.labels.get(name, {}).items():
            category = categories.get(code)
            if category in column.labels and replacements.get(code) is None and categories.get(label) is None:
                meaning = column.labels[category]
                return f"{code} is {label!r} in the file and {meaning!r} in the study: set values, or confirm it"
    return ""


def _reversed_answers_doubt(name: str, column: Column, source: Source, labels: dict[str, str]) -> str:
    """Return a warning if the file's labels suggest that yes and no are reversed, as 1 = Alive does. Otherwise ""."""
    if source.confirmed or column.type != "yes/no" or column.labels:
        return ""

    categories = category_codes(column)
    replacements = Codes(source.values)
    answers = {code: categories.get(code) for code in labels if replacements.get(code) is None}
    opposites = {
        code: "no" if answer == "yes" else "yes" for code, answer in answers.items() if answer in ("no", "yes")
    }
    for code in opposites:
        if contradicts_answer(labels[code], str(answers[code]), name):
            return (
                f"{code} is {labels[code]!r} in the file and is read as {answers[code]}: set values = "
                f"{toml.value(opposites)} if that is reversed, or confirm the column"
            )
    return ""


def _labelled_values_doubt(
    column: Column, source: Source, labels: dict[str, str], cells: Sequence[str], values: Sequence[Value]
) -> str:
    """Return a warning if a column has numbers or dates that the file labels, since they may be codes. Otherwise "".

    The points of a rating scale are not doubted. Confirming the column silences the warning, except for labels such as
    "Not stated": the mapping must list those codes under `missing` or `values`.
    """
    if not labels or column.type not in ("number", "whole", "date"):
        return ""

    known_cells = [cell for cell, value in zip(cells, values, strict=True) if value is not None]
    doubtful_codes = special_codes(labels, numbers_as_written(known_cells).values())
    counts = Counter(cell for cell in known_cells if cell in doubtful_codes)
    replacements = Codes(source.values)
    unmapped_codes = [code for code in counts if replacements.get(code) is None]
    not_known_codes = [code for code in unmapped_codes if means_not_known(labels[code])]

    def describe(codes: list[str]) -> str:
        return "in the file, " + ", ".join(f"{code} is {labels[code]!r} ({counts[code]} rows)" for code in codes)

    if not_known_codes:
        as_missing = toml.value(not_known_codes)
        as_values = toml.value({code: code for code in not_known_codes})
        kind = "date" if column.type == "date" else "number"
        remedy = f"set missing = {as_missing}, or values = {as_values} to use it as a {kind}"
        return f"{describe(not_known_codes)}: {remedy}"
    if unmapped_codes and not source.confirmed:
        return f"{describe(unmapped_codes)}: set missing = […] for codes that mean not known, or confirm the column"
    return ""


def _outside_scale_doubt(name: str, source: Source, table: Table, values: Sequence[Value]) -> str:
    """Return a warning if a number is outside the scale that the file labels, such as 8 on one from 1 to 5, or else "".

    Confirming the column doesn't silence the warning: the mapping must list the number under `missing` or `values`.
    """
    value_labels = table.labels.get(name, {})
    labels = value_labels or labels_in_title(table.titles.get(name) or source.from_ or name)
    if not labels:
        return ""

    cells = table.columns[name]
    numbers = numbers_as_written(cell for cell, value in zip(cells, values, strict=True) if isinstance(value, float))
    scale = labelled_scale(labels, numbers.values())
    if scale is None:
        return ""

    # A number with its own label is doubted by that label.
    replacements = Codes(source.values)
    unexplained = [cell for cell in numbers if cell not in value_labels and replacements.get(cell) is None]
    codes = [cell for cell in unexplained if numbers[cell] not in scale]
    if not codes:
        return ""

    as_values = toml.value({code: code for code in codes})
    return (
        f"the file labels a scale from {scale.low} to {scale.high}, but has {', '.join(codes)}: set missing = "
        f"{toml.value(codes)} if that means not known, or values = {as_values} if it is real"
    )


def _missing_or_category_doubt(column: Column, source: Source, cells: Sequence[str], values: Sequence[Value]) -> str:
    """Return a warning if a category may be a missing value, or a missing value may be a category. Otherwise ""."""
    if source.confirmed or column.type != "category":
        return ""
    distinct_pairs = dict.fromkeys(zip(map(clean, cells), values, strict=True))

    not_known_cells = [cell for cell, value in distinct_pairs if means_not_known(column.labels.get(str(value), ""))]
    if not_known_cells:
        return (
            "a category that is labelled as not known gets its own estimate: set missing = "
            f"{toml.value(not_known_cells)} to leave its rows out, or confirm the column"
        )

    # Among abbreviations such as EU and APAC, NA may be North America.
    declared_missing = [code.upper() for code in (*column.missing, *source.missing)]
    has_undeclared_na = ("NA", None) in distinct_pairs and "NA" not in declared_missing
    if has_undeclared_na and all(re.fullmatch("[A-Z]{2,5}", category) for category in column.categories):
        return 'NA is read as missing: set missing = ["NA"] if that is right, or add it to the study\'s categories'
    return ""


def _placeholder_date_doubt(column: Column, source: Source, values: Sequence[Value]) -> str:
    """Return a warning if an unconfirmed column has dates that are possible but may be placeholders. Otherwise ""."""
    if source.confirmed or column.type != "date":
        return ""
    suspects = suspect_dates([value for value in values if isinstance(value, str)])
    if not suspects:
        return ""
    return (
        f"{', '.join(suspects)} may stand for an unknown date: set missing = {toml.value(suspects)} if so, or confirm "
        "the column"
    )


def _mostly_missing_doubt(source: Source, values: Sequence[Value]) -> str:
    """Return a warning if most values of an unconfirmed column are missing. Otherwise ""."""
    known_count = sum(value is not None for value in values)
    if known_count >= MOSTLY_MISSING * len(values) or source.confirmed:
        return ""
    share = f"{1 - known_count / len(values):.0%} of the" if known_count else "all"
    return f"{share} values are missing: confirm the column if that is right"


def _unit_doubt(name: str, column: Column, source: Source, table: Table, values: Sequence[Value]) -> str:
    """Return a warning if a column's numbers may be in another unit than assumed. Otherwise "".

    If the study gives a usual range, the median decides. Without one, the unit is doubted only if neither the mapping
    nor the table states it, and the numbers would also be possible in another unit.
    """
    numbers = [value for value in values if isinstance(value, float)]
    if not numbers:
        return ""

    if column.usual:
        low, high = column.usual
        site_median = median(numbers)
        if low <= site_median <= high:
            return ""
        message = f"the median is {site_median:.4g} {column.unit}, outside the usual {low:g} to {high:g}"
        return _with_unit_hints(message, name, column, source, table)

    if states_unit(name, column, source, table):
        return ""

    may_be_fractions = column.unit == "%" and max(map(abs, numbers)) <= 1
    if may_be_fractions and not any("%" in cell for cell in table.columns[name]):
        return 'no value is above 1 %: set unit = "1" if 0.55 means 55 %, or unit = "%"'

    if column.range and column.unit and column.unit not in CLEAR_UNITS:
        low, high = column.range
        for unit, conversion in alternative_units(column.unit, f"{name} {column.label}"):
            if low <= conversion(min(numbers)) and conversion(max(numbers)) <= high:
                return f"the values could be in {column.unit} or in {unit}: set unit = … to your table's unit"
    return ""


def _absent_values_doubt(column: Column, source: Source, values: Sequence[Value]) -> str:
    """Return a warning if all values of an unconfirmed column are equal, or if a category never occurs. Otherwise "".

    Which values a site has is a finding about its patients, so the coordinator doesn't learn of this doubt.
    """
    if source.confirmed:
        return ""
    distinct_values = set(values) - {None}
    if not distinct_values:
        return ""
    if len(distinct_values) == 1 and column.type != "text":
        return f"all values are {distinct_values.pop()}: confirm the column if that is right"

    absent_codes = [
        code
        for code in column.categories
        if code not in distinct_values and not means_not_known(column.labels.get(code, ""))
    ]
    if not absent_codes:
        return ""
    listed = ", ".join(f"{code} ({column.labels[code]})" if code in column.labels else code for code in absent_codes)
    return f"no row has {listed}: set values = {{ … }} if your codes differ from the study's, or confirm the column"


def _with_unit_hints(message: str, name: str, column: Column, source: Source, table: Table) -> str:
    """Return the message, followed by a sentence for each unit that would make the column's median plausible."""
    hints = [
        f"If the table is in {candidate.unit}, its median of {candidate.median:.4g} is {candidate.converted:.4g} "
        f'{column.unit}: set unit = "{candidate.unit}"'
        for candidate in other_units(name, column, source, table.columns[name], table.rows)
    ]
    return ". ".join([message, *hints])
