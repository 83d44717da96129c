"""What `run show` and `run watch` say about a run that waits."""

import io
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from rich.console import Console

from murmur.commands.run import watch
from murmur.protocol.errors import Unavailable
from murmur.protocol.reasons import Why, reason_fields
from murmur.protocol.views import SiteWait
from murmur.web.run.outlook import outlook


def waiting(*reasons):
    run = SimpleNamespace(id="r", over=False, state="running", round=1, other_names=())
    current = SimpleNamespace(state="selecting", why=Why.TOO_FEW_READY(n=2, needed=3))
    waits = tuple(
        SiteWait(client=name, **reason_fields(why)) for name, why in zip(("lyon", "oslo"), reasons, strict=False)
    )
    return SimpleNamespace(run=run, current=current, waits=waits)


@pytest.mark.parametrize(
    ("reasons", "who"),
    [
        ([], "an admin"),
        ([Why.SUSPENDED(by="ada")], "an admin"),
        ([Why.OFFLINE()], "the staff of lyon"),
        ([Why.APP_NEEDS_NOISE()], "the run's owner"),
        ([Why.OFFLINE()] * 2, "the staff of lyon, oslo; an admin"),
        ([Why.BUSY()], ""),
    ],
)
def test_who_can_act(reasons: list, who: str):
    assert outlook(waiting(*reasons)).who.removeprefix("Who can act: ") == who


def test_watch_says_once_that_the_coordinator_is_away_and_then_that_it_is_back(monkeypatch):
    monkeypatch.setattr(watch, "REFRESH_INTERVAL_S", 0.001)
    detail = waiting(Why.OFFLINE())
    failures = [Unavailable("away")] * 3
    is_back = threading.Event()

    def run(*_, **__):
        if failures:
            raise failures.pop()
        is_back.set()
        return detail

    screen = io.StringIO()
    with watch._live_view(Mock(run=run), detail, Console(file=screen, force_terminal=False, width=100), None):
        assert is_back.wait(60)
    assert screen.getvalue().splitlines() == [
        "the coordinator does not answer: waiting for it; sites keep training",
        "the coordinator is back",
        "waiting for lyon: its agent is offline",
        "Who can act: the staff of lyon",
    ]
