"""Dates as people and programs write them, as ISO text; an order of day and month is never guessed."""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date, datetime
from typing import NoReturn

from murmur.protocol.errors import OperatorError

from .remedies import as_doubt_about_notation

_ORDERS = {
    "YYYY-MM-DD": "%Y-%m-%d",
    "YYYY/MM/DD": "%Y/%m/%d",
    "YYYY.MM.DD": "%Y.%m.%d",
    "YYYYMMDD": "%Y%m%d",
    "DD/MM/YYYY": "%d/%m/%Y",
    "MM/DD/YYYY": "%m/%d/%Y",
    "DD.MM.YYYY": "%d.%m.%Y",
    "DD-MM-YYYY": "%d-%m-%Y",
    "MM-DD-YYYY": "%m-%d-%Y",
    "DD MON YYYY": "%d %b %Y",
    "DD-MON-YYYY": "%d-%b-%Y",
    "MON DD, YYYY": "%b %d, %Y",
    "DD MONTH YYYY": "%d %B %Y",
    "MONTH DD, YYYY": "%B %d, %Y",
}
_SHORT_YEAR_ORDERS = {"DD/MM/YY": "%d/%m/%y", "MM/DD/YY": "%m/%d/%y", "DD.MM.YY": "%d.%m.%y", "DD-MM-YY": "%d-%m-%y"}
_TIME = re.compile(r"(?<=\d)[T ]\d{1,2}:\d{2}(:\d{2}(\.\d+)?)?( ?[AP]M)?( ?(Z|UTC|[+-]\d\d(:?\d\d)?))?$", re.IGNORECASE)

# What people and programs enter for "not known" or "not yet": day zero of spreadsheets, and the limits of databases.
PLACEHOLDER_DATES = (
    "0001-01-01", "1753-01-01", "1800-01-01", "1899-12-30", "1899-12-31", "1900-01-01", "2999-12-31", "9999-12-31",
)  # fmt: skip
# Wide enough for historical cohorts, and for dates that were shifted into the future to protect patients.
EARLIEST_DATE = "1700-01-01"
LATEST_DATE = "2299-12-31"
_ZERO_DATES = ("1904-01-01", "1960-01-01", "1970-01-01")  # day zero of Excel for Mac, of SAS and Stata, and of Unix
_ROUND_DAYS = ("01-01", "12-31", "09-09", "11-11")  # month and day of dates that people make up
_FAR_DAYS = 3650  # a date is far from the others only if the gap is longer than this
_FREQUENT_RATIO = 4  # a date is frequent if it occurs more than this many times as often as any other


def read_dates(texts: Mapping[str, str], order: str, refuse: Callable[[str, str], OperatorError]) -> dict[str, str]:
    """Return each cell's date as YYYY-MM-DD. Times of day and their zones are left out.

    Args:
        texts: The text to parse, by the cell that it comes from.
        order: A format such as DD/MM/YYYY. If it is empty, the one that fits all cells is used. Years of two digits
            are read only with a stated format.
        refuse: Makes the error from a cell and the reason.

    Raises:
        OperatorError: The format is unknown, none fits all cells, or several fit and give different dates.
    """
    patterns = _ORDERS | _SHORT_YEAR_ORDERS
    if order and order.upper() not in patterns:
        raise OperatorError(f"date = {order!r} is not a known date format; known are {', '.join(patterns)}")
    orders = [order.upper()] if order else list(_ORDERS)
    day_texts = {cell: _TIME.sub("", text) for cell, text in texts.items()}

    dates_by_order = dict[str, dict[str, str]]()
    for candidate in orders:
        dates = _parse_all(day_texts, patterns[candidate])
        if dates is not None:
            dates_by_order[candidate] = dates
    if not dates_by_order:
        _refuse_misfit(day_texts, [patterns[candidate] for candidate in orders], refuse)

    readings = list(dates_by_order.values())
    ambiguous_cell = next((cell for cell in day_texts if len({dates[cell] for dates in readings}) > 1), None)
    if ambiguous_cell:
        choices = " or ".join(dates_by_order)
        problem = f'{ambiguous_cell} may have the day or the month first: set date = "{choices}"'
        raise as_doubt_about_notation(refuse(ambiguous_cell, problem))
    return readings[0]


def possible_dates(code: str, order: str = "") -> set[str]:
    """Return each date that a code may stand for, as YYYY-MM-DD. If it fits the format `order`, that decides."""
    day_text = _TIME.sub("", code.strip())
    stated_pattern = (_ORDERS | _SHORT_YEAR_ORDERS).get(order.upper())
    if stated_pattern and (day := _parse_day(day_text, stated_pattern)):
        return {day.isoformat()}
    readings = (_parse_day(day_text, pattern) for pattern in _ORDERS.values())
    return {day.isoformat() for day in readings if day}


def is_date_range(first: str, last: str) -> bool:
    """Return whether two texts are dates as YYYY-MM-DD, the earlier one first."""
    return first < last and all(possible_dates(day) == {day} for day in (first, last))


def has_short_year(order: str) -> bool:
    """Return whether a format such as DD/MM/YY leaves out the century."""
    return order.upper() in _SHORT_YEAR_ORDERS


def centuries_in_range(day: str, date_range: tuple[str, str]) -> list[str]:
    """Return the dates within a range that a date may stand for, if its century was not written."""
    first, last = date_range
    candidates = (f"{int(day[:4]) + years}{day[4:]}" for years in (-100, 0, 100))
    return [candidate for candidate in candidates if first <= candidate <= last and possible_dates(candidate)]


def is_placeholder(day: str) -> bool:
    """Return whether a date, given as YYYY-MM-DD, is a usual placeholder or lies centuries from today."""
    return day in PLACEHOLDER_DATES or not EARLIEST_DATE <= day <= LATEST_DATE


def suspect_dates(days: Sequence[str]) -> list[str]:
    """Return the dates of a column that could be real, but stand out like placeholders. All are YYYY-MM-DD.

    These are round dates such as 2099-12-31 that are far from the others, and a program's day zero, such as
    1970-01-01, if it is much more frequent than any other date.
    """
    counts = Counter(days)
    round_dates = [day for day in counts if day.endswith(_ROUND_DAYS)]
    other_dates = [day for day in counts if not day.endswith(_ROUND_DAYS)]
    if not other_dates:
        return []

    first = date.fromisoformat(min(other_dates))
    last = date.fromisoformat(max(other_dates))
    far_days = max(_FAR_DAYS, (last - first).days / 4)
    highest_count = max((count for day, count in counts.items() if day not in _ZERO_DATES))

    suspects = list[str]()
    for day in sorted(round_dates):
        round_date = date.fromisoformat(day)
        gap_days = max((first - round_date).days, (round_date - last).days)
        is_frequent_zero = day in _ZERO_DATES and counts[day] > _FREQUENT_RATIO * highest_count
        if gap_days > far_days or is_frequent_zero:
            suspects.append(day)
    return suspects


def _refuse_misfit(
    day_texts: Mapping[str, str], patterns: list[str], refuse: Callable[[str, str], OperatorError]
) -> NoReturn:
    """Raise the error for a column in which no pattern fits all cells. It names one cell and the remedy."""
    unreadable = [cell for cell, text in day_texts.items() if not _fits_any(text, patterns)]
    cell = unreadable[0] if unreadable else next(iter(day_texts))

    if _fits_any(day_texts[cell], _SHORT_YEAR_ORDERS.values()):
        problem = f'{cell} has a year of two digits: set date = "DD/MM/YY" or another format'
        raise as_doubt_about_notation(refuse(cell, problem))
    if re.fullmatch(r"[1-6]\d{4}", day_texts[cell]):  # days since 1900
        raise refuse(cell, f"{cell} is a date as a spreadsheet stores it: format the column as dates there")
    raise refuse(cell, f"{cell!r} is not a date, or the column mixes several date formats")


def _fits_any(text: str, patterns: Iterable[str]) -> bool:
    return any(_parse_day(text, pattern) for pattern in patterns)


def _parse_all(day_texts: Mapping[str, str], pattern: str) -> dict[str, str] | None:
    """Return each cell's date as YYYY-MM-DD, or None unless the pattern fits all cells."""
    dates: dict[str, str] = {}
    for cell, text in day_texts.items():
        day = _parse_day(text, pattern)
        if day is None:
            return None
        dates[cell] = day.isoformat()
    return dates


def _parse_day(text: str, pattern: str) -> date | None:
    """Return the date, or None if the pattern doesn't fit. A year of two digits is never in the future."""
    if pattern == "%Y%m%d" and len(text) != 8:  # `strptime` would read 202012 as 2 January
        return None
    try:
        day = datetime.strptime(text, pattern).date()
    except ValueError:
        return None
    if pattern.endswith("%y") and day > date.today():
        return day.replace(year=day.year - 100)
    return day
