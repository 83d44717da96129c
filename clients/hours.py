"""A site's weekly schedule: when it trains, by its own wall clock."""

import re
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
MINUTES_PER_DAY = 24 * 60
MINUTES_PER_WEEK = 7 * MINUTES_PER_DAY

_DAY_NAME = f"(?:{'|'.join(DAYS)})"
_TIME = r"(?:[01]?\d|2[0-3]):[0-5]\d"
_DAY_RANGE = f"{_DAY_NAME}(?:-{_DAY_NAME})?"
_ENTRY = re.compile(f"(?P<days>{_DAY_RANGE}(?:,{_DAY_RANGE})*)?(?:(?P<start>{_TIME})-(?P<end>{_TIME}|24:00))?")


def next_start(hours: Sequence[str], timezone: str, now: float) -> str:
    """Return when the site's hours next begin, as in "Mon 18:00 CET"; empty during them, or without a schedule.

    Args:
        hours: The schedule's entries, such as "mon-fri 18:00-07:00".
        timezone: An IANA name, or empty for the machine's time zone.
        now: The seconds since 1970.
    """
    zone = ZoneInfo(timezone) if timezone else None
    local_time = datetime.fromtimestamp(now, zone)
    minute_of_week = local_time.weekday() * MINUTES_PER_DAY + local_time.hour * 60 + local_time.minute

    spans = [span for entry in hours for span in _spans(entry)]
    is_open = any((minute_of_week - start) % MINUTES_PER_WEEK < length for start, length in spans)
    if not spans or is_open:
        return ""

    wait_minutes = min((start - minute_of_week) % MINUTES_PER_WEEK for start, _ in spans)
    begins = local_time + timedelta(minutes=wait_minutes)
    return local_time_text(timezone, begins.timestamp())


def local_time_text(timezone: str, time: float) -> str:
    """Return a time as in "Mon 18:00 CET", in the zone with this IANA name, or else in the machine's."""
    local_time = datetime.fromtimestamp(time, UTC).astimezone(ZoneInfo(timezone) if timezone else None)
    return f"{DAYS[local_time.weekday()].title()} {local_time:%H:%M %Z}"


def checked_entry(entry: str) -> str:
    """Return a schedule's entry unchanged, or raise ValueError if it is malformed."""
    _spans(entry)
    return entry


def checked_timezone(name: str) -> str:
    """Return a time zone's name, which may be empty, or raise ValueError if this machine does not know it."""
    try:
        return name and ZoneInfo(name).key
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise ValueError(f"this machine knows no time zone {name!r}: use a name such as Europe/Paris") from None


def _spans(entry: str) -> list[tuple[int, int]]:
    """Return the start in minutes since Monday 0:00 and the length in minutes, for each day of an entry.

    A span may end on the next day. In a range of days that wraps around, starts lie beyond the week's end.
    """
    match = _ENTRY.fullmatch("".join(entry.lower().split()))
    if not match or not match[0]:
        raise ValueError(f'{entry!r} is no schedule: write days, times or both, as in "mon-fri 18:00-07:00"')

    start = _minutes(match["start"] or "0:00")
    end = _minutes(match["end"] or "24:00")
    length = (end - start) % MINUTES_PER_DAY or MINUTES_PER_DAY  # equal times mean a whole day

    days: list[int] = []
    for day_range in (match["days"] or "mon-sun").split(","):
        first = DAYS.index(day_range[:3])
        last = DAYS.index(day_range[-3:])
        day_count = (last - first) % 7 + 1  # a range may wrap around, as "sat-mon" does
        days += range(first, first + day_count)
    return [(day * MINUTES_PER_DAY + start, length) for day in days]


def _minutes(time: str) -> int:
    hour, minute = time.split(":")
    return int(hour) * 60 + int(minute)
