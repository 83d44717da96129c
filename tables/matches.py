"""How the columns, units and codes of a table match a study's, in a form that a person can confirm at a glance."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from statistics import median, quantiles
from typing import NamedTuple

from murmur.protocol.system import toml

from .check import CLEAR_UNITS, ColumnCheck, Level, check_site, states_unit
from .columns import Column, Source
from .grid import clean, find
from .joint_dictionary import MOST_CODES
from .read import Table
from .study import Mapping, Study
from .suspicions import isolated_codes, repetition_notes, value_doubts
from .values import Value

SUSPICIOUS_RATIO = 2.0  # between two tables' medians; pounds and kilograms differ by 2.2
MIN_COMPARED_VALUES = 10  # with fewer, tables differ by chance
MIN_COPIED_ROWS = 20  # among many small tables with few columns, fewer rows are equal by chance
COMMON_SHARE = 0.2  # a rarer code can be absent from a table by chance


@dataclass(frozen=True, kw_only=True, slots=True)
class Match:
    """Where a table has one of the study's columns, and how it is read.

    Attributes:
        name: The column's name in the study.
        header: Its name in the table.
        changes: The conversions of units and codes, such as "w → f", without usual words for no and yes.
        doubts: What a person should check, apart from the match itself.
        error: Why the column can't be used, with the remedy; otherwise empty.
        is_plain: Whether the map needs no setting for it, as for 0 and 1 in a yes/no column of the same name.
        is_guess: Whether Murmur guessed the column, its unit or its codes.
        is_confirmed: Whether a person has checked it.
        median: The median in the study's unit; None unless the column has numbers. If it is 0, that of the others.
        usual_range: The 20th and 80th percentile of its numbers other than 0; None if there are too few.
        span: Its lowest and highest value, if it has whole numbers.
        few_values: Its distinct values if they are so few that they may be codes; otherwise empty.
        common_values: Those of the few values that many rows have.
    """

    name: str
    header: str
    changes: tuple[str, ...] = ()
    doubts: tuple[str, ...] = ()
    error: str = ""
    is_plain: bool = False
    is_guess: bool = False
    is_confirmed: bool = False
    median: float | None = None
    usual_range: tuple[float, float] | None = None
    span: tuple[float, float] | None = None
    few_values: frozenset[str] = frozenset()
    common_values: frozenset[str] = frozenset()

    @property
    def needs_confirmation(self) -> bool:
        return self.is_guess or (bool(self.doubts) and not self.is_confirmed)


@dataclass(frozen=True, kw_only=True, slots=True)
class TableMatches:
    """How one table matches a study.

    Attributes:
        rows: The number of rows.
        matches: The columns that the table has, or that its mapping names.
        unmatched: The study's other columns.
        unused: The table's other columns.
        notes: What a person should know about the reading, such as skipped rows.
        row_hashes: A hash of each distinct row's values, without the person.
    """

    rows: int
    matches: list[Match]
    unmatched: list[str]
    unused: list[str]
    notes: list[str]
    row_hashes: frozenset[int]

    def match(self, name: str) -> Match | None:
        """Return the match of one of the study's columns, or None if the table lacks it."""
        return next((match for match in self.matches if match.name == name), None)

    def is_contained_in(self, other: TableMatches) -> bool:
        """Return whether most of its rows are also in the other table. Rows of a few codes are equal by chance."""
        are_rows_distinct = all(len(table.row_hashes) >= 0.9 * table.rows for table in (self, other))
        shared_count = len(self.row_hashes & other.row_hashes)
        return are_rows_distinct and shared_count > self.rows / 2 and shared_count >= MIN_COPIED_ROWS


class _CheckedTable(NamedTuple):
    table: Table
    checks: list[ColumnCheck]


def match_tables(study: Study, mappings: Sequence[Mapping]) -> list[TableMatches]:
    """Return how each table matches the study, with doubts about units or codes that seem to differ among them.

    Raises:
        OperatorError: A table can't be read.
    """
    checked_tables = [_check_without_guesses(study, mapping) for mapping in mappings]
    missing_codes = _codes_isolated_in_all(checked_tables)
    tables = [
        _match_table(study, mapping, checked, missing_codes)
        for mapping, checked in zip(mappings, checked_tables, strict=True)
    ]

    by_name: dict[str, list[Match]] = {}
    for table in tables:
        for match in table.matches:
            by_name.setdefault(match.name, []).append(match)
    return [
        replace(table, matches=[_compare(match, by_name[match.name]) for match in table.matches]) for table in tables
    ]


def _check_without_guesses(study: Study, mapping: Mapping) -> _CheckedTable:
    # Without the guesses, a check's message has only the other doubts.
    sources = {name: source.model_copy(update={"guess": ""}) for name, source in mapping.columns.items()}
    return _CheckedTable(*check_site(mapping.model_copy(update={"columns": sources}), study))


def _codes_isolated_in_all(checked_tables: Sequence[_CheckedTable]) -> dict[str, list[str]]:
    """Return each column's likely codes for "not known". In one small table, a weight of 98 can look like one."""
    cells: dict[str, list[str]] = {}
    values: dict[str, list[Value]] = {}
    for table, checks in checked_tables:
        for check in checks:
            if check.values:
                cells.setdefault(check.name, []).extend(table.columns[check.name])
                values.setdefault(check.name, []).extend(check.values)
    return {name: isolated_codes(cells[name], values[name]) for name in cells}


def _match_table(
    study: Study, mapping: Mapping, checked: _CheckedTable, missing_codes: dict[str, list[str]]
) -> TableMatches:
    table, checks = checked
    matches: list[Match] = []
    unmatched: list[str] = []
    for check in checks:
        source = mapping.source(check.name)
        if check.name in table.columns or source.from_:
            matches.append(_match(check, study.columns[check.name], source, table, missing_codes.get(check.name, [])))
        else:
            unmatched.append(check.name)

    used_positions = {position for match in matches for position in find(table.header_names, match.header)}
    unused = [name for position, name in enumerate(table.header_names) if name and position not in used_positions]
    columns = [check.values for check in checks if check.values and check.name != study.person]
    row_hashes = [hash(row) for row in zip(*columns, strict=False)]
    return TableMatches(
        rows=len(table),
        matches=matches,
        unmatched=unmatched,
        unused=unused,
        notes=[*table.notes, *repetition_notes(row_hashes)],
        row_hashes=frozenset(row_hashes),
    )


def _match(check: ColumnCheck, column: Column, source: Source, table: Table, missing_codes: Sequence[str]) -> Match:
    header = source.from_ or check.name
    if check.level == Level.RED:
        return Match(name=check.name, header=header, error=check.message)

    # A code that the map lists in `values` is meant to be a number.
    cells = {*map(clean, set(table.columns.get(check.name, ())))}
    if codes := [code for code in missing_codes if code in cells and code not in (*source.values, *source.missing)]:
        code = toml.value(codes[0])
        error = (
            f"{check.name}: {codes[0]} is far from the other values. If it means not known, set missing = "
            f"[{code}] for this column in each map; if it is real, set values = {{{code} = {code}}}"
        )
        return Match(name=check.name, header=header, error=error)

    counts = _count_few_values(check.values)
    least_common_count = max(MIN_COMPARED_VALUES, COMMON_SHARE * counts.total())
    has_usual_answers = column.type == "yes/no" and not source.values and not source.missing
    changes = [] if has_usual_answers else sorted(check.changes)
    if source.pick:
        changes.append(f"of a record's values, {source.pick} is used")
    if source.empty_form:
        changes.append(f"unchecked in an empty form → {source.empty_form}")

    numbers = [value for value in check.values if isinstance(value, float)]
    table_median = median(numbers) if numbers and column.type in ("number", "whole") else None

    doubts = [check.message] if check.message and not check.private else []
    if not source.confirmed:
        doubts += value_doubts(numbers)
    is_unit_stated = states_unit(check.name, column, source, table)
    has_ambiguous_unit = column.unit and column.unit not in CLEAR_UNITS and not is_unit_stated
    if has_ambiguous_unit and table_median is not None and not doubts and not source.confirmed:
        doubts.append(f"assumed to be in {column.unit} (median {table_median:.3g})")

    has_settings = bool(source.model_dump(exclude_defaults=True, exclude={"confirmed"}))
    return Match(
        name=check.name,
        header=header,
        changes=tuple(changes),
        doubts=tuple(doubts),
        is_plain=not has_settings,
        is_guess=bool(source.guess),
        is_confirmed=source.confirmed,
        median=table_median or _median_without_zeros(numbers),
        usual_range=_usual_range(numbers),
        span=(min(numbers), max(numbers)) if numbers and column.type == "whole" else None,
        few_values=frozenset(counts),
        common_values=frozenset(value for value, count in counts.items() if count >= least_common_count),
    )


def _count_few_values(values: Sequence[Value]) -> Counter[str]:
    """Return the number of rows with each value, or no counts if there are too many values for codes."""
    counts = Counter(value for value in values if value is not None)
    if len(counts) > MOST_CODES:
        return Counter()
    return Counter({f"{value:g}" if isinstance(value, float) else str(value): count for value, count in counts.items()})


def _usual_range(numbers: Sequence[float]) -> tuple[float, float] | None:
    nonzero = [number for number in numbers if number]
    if len(nonzero) < MIN_COMPARED_VALUES:
        return None
    low, *_, high = quantiles(nonzero, n=5)
    return low, high


def _median_without_zeros(numbers: Sequence[float]) -> float | None:
    nonzero = [number for number in numbers if number]
    return median(nonzero) if nonzero else None


def _compare(match: Match, in_all_tables: Sequence[Match]) -> Match:
    """Return the match with more doubts if its column differs from that of most other tables."""
    if _has_separate_spans(in_all_tables):
        return match
    others = [other for other in in_all_tables if other is not match]
    doubts = (_range_doubt(match, others), _constant_doubt(match, others), _codes_doubt(match, others))
    return replace(match, doubts=(*match.doubts, *filter(None, doubts)))


def _has_separate_spans(in_all_tables: Sequence[Match]) -> bool:
    """Return whether each table has its own stretch of whole numbers, as for wards, regions or years of enrollment.

    Tables with other units or codes would not all differ from each other.
    """
    spans = sorted(match.span for match in in_all_tables if match.span)
    are_apart = all(lower[1] < upper[0] for lower, upper in pairwise(spans))
    return len(spans) == len(in_all_tables) > 2 and are_apart


def _range_doubt(match: Match, others: Sequence[Match]) -> str:
    """Doubt numbers whose range hardly overlaps with those of most other tables."""
    if not _has_positive_range(match):
        return ""
    comparable = [other for other in others if _has_positive_range(other)]
    distant = [other for other in comparable if _is_far_below(match, other) or _is_far_below(other, match)]
    if len(distant) <= len(comparable) / 2:
        return ""
    return (
        f"mostly {_range_text(match)}, but {_range_text(distant[0])} in another table: if the unit differs, set "
        "times = …"
    )


def _has_positive_range(match: Match) -> bool:
    """Return whether a column has enough numbers with a positive median; only these have a meaningful ratio."""
    return match.usual_range is not None and match.median is not None and match.median > 0


def _is_far_below(lower: Match, upper: Match) -> bool:
    assert lower.median and lower.usual_range and upper.median and upper.usual_range
    return upper.median / lower.median > SUSPICIOUS_RATIO and lower.usual_range[1] < upper.usual_range[0]


def _range_text(match: Match) -> str:
    return " to ".join(f"{float(f'{end:.3g}'):g}" for end in match.usual_range or ())


def _constant_doubt(match: Match, others: Sequence[Match]) -> str:
    """Doubt one value in all rows if most other tables have many different ones."""
    is_constant = len(match.few_values) == 1 and match.common_values
    measured = [other for other in others if other.usual_range and not other.few_values]
    if not is_constant or len(measured) <= len(others) / 2:
        return ""
    (value,) = match.few_values
    return f"all values are {value}: if that means not known, set missing = [{value}]"


def _codes_doubt(match: Match, others: Sequence[Match]) -> str:
    """Doubt a few values if most other tables have a common one that this table lacks, and the reverse."""
    own = match.few_values
    differing = [
        other.few_values for other in others if match.common_values - other.few_values and other.common_values - own
    ]
    if len(differing) <= len(others) / 2:
        return ""
    here, elsewhere = (" | ".join(sorted(values)) for values in (own, differing[0]))
    return f"has {here}, but other tables have {elsewhere}: if the codes differ, set values = {{…}}"
