"""Dates as people and programs write them, as ISO text; an order of day and month is never guessed."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from datetime import date, datetime

from murmur.protocol.errors import OperatorError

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
_SHORT = {"DD/MM/YY": "%d/%m/%y", "MM/DD/YY": "%m/%d/%y", "DD.MM.YY": "%d.%m.%y", "DD-MM-YY": "%d-%m-%y"}
_TIME = re.compile(r"(?<=\d)[T ]\d{1,2}:\d{2}(:\d{2}(\.\d+)?)?( ?[AP]M)?( ?(Z|UTC|[+-]\d\d(:?\d\d)?))?$", re.IGNORECASE)


def read_dates(given: Mapping[str, str], order: str, refuse: Callable[[str, str], OperatorError]) -> dict[str, str]:
    """Each cell's date as YYYY-MM-DD. given: text by cell. order: as DD/MM/YYYY; empty: the one that fits all.

    Times of day and their zones are left out. Two-digit years need an order.
    """
    known = _ORDERS | _SHORT
    if order and order.upper() not in known:
        raise OperatorError(f"date = {order!r} is not a known date format; known are {', '.join(known)}")
    orders = [order.upper()] if order else [*_ORDERS]
    days = {cell: _TIME.sub("", text) for cell, text in given.items()}
    fitting = {one: read for one in orders if (read := _all(days, known[one])) is not None}
    if not fitting:
        odd = [cell for cell, text in days.items() if not any(_day(text, known[one]) for one in orders)]
        cell = odd[0] if odd else next(iter(days))
        if any(_day(days[cell], form) for form in _SHORT.values()):
            raise refuse(cell, f'{cell} has a year of two digits: set date = "DD/MM/YY" or another format')
        if re.fullmatch(r"[1-6]\d{4}", days[cell]):
            raise refuse(cell, f"{cell} is a date as a spreadsheet stores it: format the column as dates there")
        raise refuse(cell, f"{cell!r} is not a date, or the column mixes several date formats")
    results = [*fitting.values()]
    if different := next((cell for cell in days if len({read[cell] for read in results}) > 1), None):
        raise refuse(different, f'{different} may have the day or the month first: set date = "{" or ".join(fitting)}"')
    return results[0]


def _all(days: Mapping[str, str], form: str) -> dict[str, str] | None:
    found: dict[str, str] = {}
    for cell, text in days.items():
        if (day := _day(text, form)) is None:
            return None
        found[cell] = day.isoformat()
    return found


def _day(text: str, form: str) -> date | None:
    try:
        day = datetime.strptime(text, form).date()
    except ValueError:
        return None
    if form.endswith("%y") and day > date.today():
        return day.replace(year=day.year - 100)
    return day
