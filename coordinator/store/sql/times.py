"""Conversion of the tables' times, which are seconds since 1970, to timezone-aware UTC times for views."""

from datetime import UTC, datetime
from typing import overload

ONLINE_S = 60.0  # how long a client may be silent beyond its expected pause


@overload
def utc(seconds: float) -> datetime: ...
@overload
def utc(seconds: None) -> None: ...
@overload
def utc(seconds: float | None) -> datetime | None: ...
def utc(seconds: float | None) -> datetime | None:
    return None if seconds is None else datetime.fromtimestamp(seconds, UTC)
