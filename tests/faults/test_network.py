"""Interrupted, reset, slow and repeated connections do not change a bit of the model."""

import random
import time
from collections.abc import Callable
from itertools import pairwise

import pytest

from murmur.clients.agent.transfers import PIECE_BYTES

from .door import Weather
from .federation import Coordinator, Federation, check_exact, finish, recipe, wait_until

pytestmark = pytest.mark.slow

CONNECTION_BYTES = 100_000  # with a model and an update of 66 kB each, a reset hits both


def cuts(draw: random.Random) -> Weather:
    return Weather(cut=lambda: draw.randrange(CONNECTION_BYTES) if draw.random() < 0.5 else None)


def resets(draw: random.Random) -> Weather:
    return Weather(reset=lambda: draw.random() < 0.3, cut=lambda: draw.randrange(20_000, 4 * CONNECTION_BYTES))


def crawls(draw: random.Random) -> Weather:
    return Weather(bytes_s=30_000)


def lags(draw: random.Random) -> Weather:
    return Weather(delay_s=0.2)


def repeats(draw: random.Random) -> Weather:
    """Repeat all requests but polls: a poll repeated after its response looks like a restart."""
    return Weather(again=lambda request: True)


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(
    ("weather", "rounds", "secure"),
    [
        (cuts, 4, False),
        (repeats, 4, False),
        (cuts, 10, True),
        (resets, 10, True),
        pytest.param(crawls, 1, False, marks=pytest.mark.release),
        (crawls, 2, True),
        (lags, 2, True),
    ],
)
def test_a_bad_network_changes_nothing_in_the_model(
    lasting: Coordinator,
    federation: Federation,
    draw: random.Random,
    weather: Callable[[random.Random], Weather],
    rounds: int,
    secure: bool,
):
    one = lasting
    federation.open_doors(one)
    run = federation.start_run(one, recipe(rounds, secure=secure))
    before = {
        name: (door.seen.cuts, door.seen.repeated, len(door.seen.pieces)) for name, door in federation.doors.items()
    }
    for door in federation.doors.values():
        door.weather = weather(draw)
        door.drop_all()  # so that it also applies to open connections
    began = time.monotonic()
    finish(one, run)
    for name, door in federation.doors.items():
        was_cut, repeated, pieces = before[name]
        print(f"{name}: {door.seen.cuts - was_cut} cuts, {door.seen.repeated - repeated} requests sent again")
        again = resent(door.seen.pieces[pieces:])
        print(f"  sent again of uploads: {again} bytes")
        assert all(count <= PIECE_BYTES for count in again)
        interruptions = door.seen.cuts - was_cut + 1  # `drop_all` may have hit an upload, too
        assert sum(again) <= interruptions * CONNECTION_BYTES
        if weather is repeats:
            assert door.seen.repeated > repeated
    print(f"{weather.__name__}: {(time.monotonic() - began) / rounds:.2f} s per round")
    check_exact(one, run, rounds, secure=secure)
    assert "Traceback" not in one.log


def resent(pieces: list[tuple[str, int, int]]) -> list[int]:
    """For each piece of an upload after the first, how many of its bytes had been sent before."""
    return [
        max(0, before + came - offset) for (path, before, came), (after, offset, _) in pairwise(pieces) if path == after
    ]


@pytest.mark.release
@pytest.mark.parametrize(
    "loudly",
    [
        pytest.param(True, id="reset"),
        pytest.param(False, id="forgotten by a firewall"),
    ],
)
def test_a_poll_whose_connection_was_lost_takes_no_work_from_the_next_one(
    lasting: Coordinator, federation: Federation, loudly: bool
):
    """In a masked round, assigning work twice means that the agent was restarted, and its round is lost."""
    one, rounds = lasting, 2
    federation.open_doors(one)
    wanted = recipe(rounds, secure=True)
    federation.wait_online(one)
    doors = federation.doors.values()
    wait_until(lambda: all(door.seen.polls for door in doors), 60, "a poll of each agent")
    polls_before = {door: door.seen.polls for door in doors}
    for door in doors:
        door.drop_all() if loudly else door.forget_all()
    wait_until(lambda: all(door.seen.polls > polls_before[door] for door in doors), 60, "the next polls")
    run = federation.start_run(one, wanted)
    finish(one, run)
    assert [r.attempt for r in one.ask(lambda c: c.run(run)).rounds] == [1] * (rounds + 1)
    check_exact(one, run, rounds, secure=True)


@pytest.mark.release
def test_an_interrupted_upload_resumes_where_it_stopped(lasting: Coordinator, federation: Federation):
    """No connection carries more than 40,000 of an update's 66,000 bytes, so only resumed uploads can finish the run.

    How much is sent twice depends on how much the coordinator has read when the connection is reset.
    """
    one = lasting
    federation.open_doors(one)
    run = federation.start_run(one, recipe(3))
    wait_until(lambda: one.run(run).round >= 1, 60, "a round")
    doors = federation.doors.values()
    before = [len(door.seen.pieces) for door in doors]
    for door in doors:
        door.weather = Weather(cut=lambda: 40_000, bytes_s=200_000)
        door.drop_all()
    finish(one, run)
    for door, start in zip(doors, before, strict=True):
        _, last_offset, _ = door.seen.pieces[start:][-1]
        assert last_offset > 0, door.seen.pieces
    check_exact(one, run, 3)
