"""A site's weekly schedule: when it trains, by its own wall clock."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
DAY, WEEK = 24 * 60, 7 * 24 * 60  # minutes
_NAME = f"(?:{'|'.join(DAYS)})"
_TIME = r"(?:[01]?\d|2[0-3]):[0-5]\d"
_DAYS = f"{_NAME}(?:-{_NAME})?"
_ENTRY = re.compile(f"(?P<days>{_DAYS}(?:,{_DAYS})*)?(?:(?P<start>{_TIME})-(?P<end>{_TIME}|24:00))?")


def next_start(hours: Sequence[str], timezone: str, now: float) -> str:
    """When the site's hours begin, as in "Mon 18:00 CET"; empty if they have begun, or if there is no schedule.

    timezone: an IANA name; empty for the machine's. now: seconds since 1970.
    """
    zone = ZoneInfo(timezone) if timezone else None
    local = datetime.fromtimestamp(now, zone)
    minute = local.weekday() * DAY + local.hour * 60 + local.minute
    spans = [span for entry in hours for span in _spans(entry)]
    if not spans or any((minute - start) % WEEK < length for start, length in spans):
        return ""
    begins = (local + timedelta(minutes=min((start - minute) % WEEK for start, _ in spans))).astimezone(zone)
    return f"{DAYS[begins.weekday()].title()} {begins:%H:%M %Z}"


def checked_entry(entry: str) -> str:
    _spans(entry)
    return entry


def checked_timezone(name: str) -> str:
    try:
        return name and ZoneInfo(name).key
    except (ZoneInfoNotFoundError, ValueError, OSError):
        raise ValueError(f"this machine knows no time zone {name!r}: use a name such as Europe/Paris") from None


def _spans(entry: str) -> list[tuple[int, int]]:
    """Start and length in minutes of the week, for each day of an entry. A span may end on the next day."""
    match = _ENTRY.fullmatch("".join(entry.lower().split()))
    if not match or not match[0]:
        raise ValueError(f'{entry!r} is no schedule: write days, times or both, as in "mon-fri 18:00-07:00"')
    start, end = (_minutes(text) for text in (match["start"] or "0:00", match["end"] or "24:00"))
    days: list[int] = []
    for part in (match["days"] or "mon-sun").split(","):
        first = DAYS.index(part[:3])
        last = DAYS.index(part[-3:])
        days += range(first, first + (last - first) % 7 + 1)
    return [(day * DAY + start, (end - start) % DAY or DAY) for day in days]


def _minutes(time: str) -> int:
    hour, minute = time.split(":")
    return int(hour) * 60 + int(minute)
