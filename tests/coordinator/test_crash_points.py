"""Crashes a coordinator at every possible point of a run with three rounds: each run must end with the same model.

Training is deterministic here, so the model must be bit-identical to that of an uninterrupted run.
"""

import random
import time
from pathlib import Path

import pytest

from .crash_plan import TURNS, Plan
from .schedules import Crash, check, memory_folder, stage

pytestmark = pytest.mark.slow


def play(folder: Path, *, at: int, secure: bool) -> tuple[int, str]:
    """A run of three rounds with three agents that crashes at failpoint `at`; (failpoints passed, the final model)."""
    plan = Plan(random.Random(0), crash=0.0, lose=0.0, at=at)
    with stage(folder, plan, secure=secure, clients=3) as s:
        s.arm()
        for _ in range(TURNS):
            s.world.now += 0.1
            try:
                s.world.conductor.tick()
                for player in s.players:
                    player.turn()
            except Crash:
                s.recover()
            if s.finished():
                break
        s.disarm()
        check(s.world, s.run, s.truth, secure=secure)
        assert plan.crashes == bool(at), f"failpoint {at} was never reached"
        newest = s.world.store.runs.versions(s.run)[0]
        assert newest.contributors == 3
        return plan.hits, newest.sha256


def try_points(secure: bool, stride: int) -> None:
    began = time.monotonic()
    with memory_folder() as folder:
        points, model = play(folder, at=0, secure=secure)
    tried = range(1, points + 1, stride)
    for at in tried:
        with memory_folder() as folder:
            assert play(folder, at=at, secure=secure)[1] == model, f"another model after a crash at point {at}"
    print(f"{points} points, {len(tried)} tried, each {stride}., in {time.monotonic() - began:.0f} s")


@pytest.mark.parametrize(
    ("secure", "stride"), [(False, 97), pytest.param(True, 307, marks=pytest.mark.release)], ids=["plain", "masked"]
)
def test_a_crash_at_a_point_changes_no_model(secure: bool, stride: int):
    try_points(secure, stride)


@pytest.mark.release
@pytest.mark.parametrize("secure", [False, True], ids=["plain", "masked"])
def test_a_crash_at_any_point_changes_no_model(secure: bool):
    try_points(secure, 1)
