from datetime import datetime

import pytest

from murmur.clients.hours import next_start
from murmur.clients.settings import parse_settings
from murmur.protocol.errors import OperatorError

NIGHTS = ["mon-fri 18:00-07:00", "sat,sun"]


@pytest.mark.parametrize(
    ("hours", "utc", "begins"),
    [
        ([], "2026-03-23 12:00", ""),  # a Monday
        (NIGHTS, "2026-03-23 03:00", "Mon 18:00 CET"),  # Sunday ends at midnight
        (NIGHTS, "2026-03-23 16:59", "Mon 18:00 CET"),
        (NIGHTS, "2026-03-23 17:00", ""),
        (NIGHTS, "2026-03-24 05:59", ""),
        (NIGHTS, "2026-03-24 06:00", "Tue 18:00 CET"),
        (NIGHTS, "2026-03-28 12:00", ""),
        (["Sun 22:00 - 6:00"], "2026-03-23 04:00", ""),  # over the end of the week
        (["fri-mon"], "2026-03-24 12:00", "Fri 00:00 CET"),
        (["9:00-24:00"], "2026-03-28 23:30", "Sun 09:00 CEST"),  # the clocks change in this night
        (["9:00-24:00"], "2026-03-29 07:00", ""),
    ],
)
def test_hours_follow_the_sites_wall_clock(hours, utc, begins):
    assert next_start(hours, "Europe/Paris", datetime.fromisoformat(f"{utc}+00:00").timestamp()) == begins


@pytest.mark.parametrize(
    ("policy", "message"),
    [
        *(({"hours": [entry]}, "is no schedule") for entry in ("", "nights", "mon 18:00", "25:00-07:00", "mon-")),
        ({"timezone": "Paris"}, "knows no time zone 'Paris'"),
    ],
)
def test_an_unclear_schedule_is_refused(tmp_path, policy, message):
    with pytest.raises(OperatorError, match=message):
        parse_settings({"name": "a", "coordinator": "https://x", "policy": policy}, tmp_path)
