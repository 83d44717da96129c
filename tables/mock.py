"""Invented rows from a study's dictionary alone, with which an author tests a task without seeing any data."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from random import Random

from murmur.protocol.errors import OperatorError

from .clean_table import write_clean_table
from .columns import Column
from .dates import EARLIEST_DATE, LATEST_DATE, PLACEHOLDER_DATES, possible_dates
from .study import Study
from .values import Value, missing_code_numbers

MAX_ROWS = 100_000  # enough to test a task, and written in seconds
MAX_CELLS = 5_000_000  # all are in memory at once
DEFAULT_RANGE = (0.0, 100.0)  # of a number with neither `range` nor `usual`
DEFAULT_DATE_RANGE = ("2015-01-01", "2024-12-31")
GAP_PERIOD = 17  # rows between a column's missing values; a prime, so that a split by every n-th row gets some
GAP_ROWS = 4  # rows of each period that the columns' missing values are spread over; the others are complete
AWKWARD_TEXT = 'invented text, with "quotes" and é'  # breaks code that splits at commas or assumes ASCII


def write_mock_table(study: Study, rows: int, path: Path) -> None:
    """Write invented rows in the format of a site's clean table. The same arguments give the same file.

    Each column has the ends of its range or all its categories, and missing values. Columns are independent of each
    other. If the dictionary identifies people, every other one has two rows.

    Raises:
        OperatorError: There are too many rows, or too few to hold all these values.
    """
    names = sorted(study.columns.keys() - {study.person})
    domains = {name: _domain(study, name) for name in names}
    first_gap_row = max((len(domain.required) for domain in domains.values()), default=0)
    _check_rows(study, rows, min_rows=first_gap_row + GAP_ROWS)

    values = dict[str, list[Value]]()
    for position, (name, domain) in enumerate(domains.items()):
        random = Random(name)
        drawn = [domain.draw(random) for _ in range(rows - len(domain.required))]
        values[name] = [*domain.required, *drawn]
        for row in range(first_gap_row + position % GAP_ROWS, rows, GAP_PERIOD):
            values[name][row] = None

    if study.person:
        values[study.person] = [str(row * 2 // 3) for row in range(rows)]
    write_clean_table(study, values, path)


def assumed_ranges(study: Study) -> dict[str, str]:
    """Return the range of the invented values, such as "0 to 100", for each number or date without a `range`."""
    ranges = dict[str, str]()
    for name, column in study.columns.items():
        if name == study.person:
            continue
        if column.type == "date" and not column.date_range:
            ranges[name] = " to ".join(DEFAULT_DATE_RANGE)
        if column.type in ("number", "whole") and not column.range:
            low, high = _number_range(study, name)
            ranges[name] = f"{low:g} to {high:g}"
    return ranges


@dataclass(frozen=True, kw_only=True, slots=True)
class _Domain:
    """The values that a column must have, and a function that draws one more."""

    required: list[Value]
    draw: Callable[[Random], Value]


_NO_VALUES = _Domain(required=[], draw=lambda _: None)  # of a column in which a site could not have any either


def _check_rows(study: Study, rows: int, min_rows: int) -> None:
    max_rows = min(MAX_ROWS, MAX_CELLS // len(study.columns))
    if rows > max_rows:
        raise OperatorError(f"{rows:,} rows are too many, the limit for this dictionary is {max_rows:,}: ask for fewer")
    if rows < min_rows:
        raise OperatorError(
            f"{rows} rows can't hold every category, range end and missing value: ask for at least {min_rows}"
        )


def _domain(study: Study, name: str) -> _Domain:
    column = study.columns[name]
    if column.categories:
        return _categories(column)
    if column.type == "text":
        return _Domain(required=[AWKWARD_TEXT], draw=lambda random: f"invented text {random.randrange(1000)}")
    if column.type == "date":
        return _dates(column)

    low, high = _number_range(study, name)
    if low > high:
        return _NO_VALUES
    if column.type == "whole":
        return _whole_numbers(column, low, high)
    return _numbers(column, low, high)


def _number_range(study: Study, name: str) -> tuple[float, float]:
    column = study.columns[name]
    low, high = column.range or column.usual or DEFAULT_RANGE
    if name == study.time:
        low = max(low, 0.0)  # sites refuse negative times
    return low, high


def _usual_range(column: Column, low: float, high: float) -> tuple[float, float]:
    """Return the part of a range that is usual, or else all of it. A site's check expects the median there."""
    usual_low, usual_high = column.usual or (low, high)
    if usual_low > high or usual_high < low:
        return low, high
    return max(low, usual_low), min(high, usual_high)


def _categories(column: Column) -> _Domain:
    categories: list[Value] = [code for code in column.categories if code not in column.missing]
    if not categories:
        return _NO_VALUES
    return _Domain(required=categories, draw=lambda random: random.choice(categories))


def _numbers(column: Column, low: float, high: float) -> _Domain:
    codes = missing_code_numbers(column)
    ends: list[Value] = [end for end in (low, high) if end not in codes]
    usual_low, usual_high = _usual_range(column, low, high)
    return _Domain(required=ends, draw=lambda random: random.uniform(usual_low, usual_high))


def _whole_numbers(column: Column, low: float, high: float) -> _Domain:
    usual_low, usual_high = _usual_range(column, low, high)
    possible = range(math.ceil(low), math.floor(high) + 1)
    usual = range(math.ceil(usual_low), math.floor(usual_high) + 1)
    codes = {int(code) for code in missing_code_numbers(column) if code.is_integer()}
    return _steps(possible, usual, excluded=codes, to_value=float)


def _dates(column: Column) -> _Domain:
    def ordinal(day: str) -> int:
        return date.fromisoformat(day).toordinal()

    # Sites refuse dates that look like placeholders, even within the range.
    first, last = column.date_range or DEFAULT_DATE_RANGE
    first = max(first, EARLIEST_DATE)
    last = min(last, LATEST_DATE)
    missing_days = [day for code in column.missing for day in possible_dates(code)]
    codes = {ordinal(day) for day in (*PLACEHOLDER_DATES, *missing_days)}

    days = range(ordinal(first), ordinal(last) + 1)
    return _steps(days, days, excluded=codes, to_value=lambda day: date.fromordinal(day).isoformat())


def _steps(possible: range, usual: range, excluded: set[int], to_value: Callable[[int], Value]) -> _Domain:
    """Return the domain of whole numbers or days. An excluded end of the range is replaced by its neighbour."""
    lowest = next((step for step in possible if step not in excluded), None)
    if lowest is None:
        return _NO_VALUES
    highest = next(step for step in reversed(possible) if step not in excluded)

    has_usual_values = any(step not in excluded for step in usual)
    steps = usual if has_usual_values else possible

    def draw(random: Random) -> Value:
        while True:
            step = random.randrange(steps.start, steps.stop)
            if step not in excluded:
                return to_value(step)

    return _Domain(required=[to_value(lowest), to_value(highest)], draw=draw)
