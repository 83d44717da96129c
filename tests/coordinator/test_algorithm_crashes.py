"""Crashes of a coordinator while an installed algorithm has server state and other settings in each round."""

import random
from pathlib import Path

import pytest
from sqlalchemy import select

from murmur.coordinator.store import Store
from murmur.coordinator.store.tables import version
from murmur.protocol.messages import Assignment, Kind

from .crash_plan import TURNS, Plan
from .schedules import Crash, memory_folder, stage

pytestmark = pytest.mark.release


class Obedient(Plan):
    """Trains with the round's learning rate, so that a wrong one would change the model."""

    def train(self, assignment: Assignment, client: str) -> tuple[float, float]:
        if assignment.kind is Kind.TRAIN:
            assert assignment.train.lr == 0.1 * 0.5**assignment.round
        value, weight = super().train(assignment, client)
        return value * assignment.train.lr, weight


def play(folder: Path, *, at: int, secure: bool) -> tuple[int, str, str | None]:
    """Number of failpoints passed, and hashes of the final model and of the server's final state."""
    plan = Obedient(random.Random(0), crash=0.0, lose=0.0, at=at)
    with stage(folder, plan, secure=secure, clients=3, algorithm="restless") as s:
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
        detail = s.world.store.runs.detail(s.run)
        assert (detail.run.state, detail.run.version) == ("finished", 3), detail.run.reason
        assert plan.crashes == bool(at), f"failpoint {at} was never reached"
        return plan.hits, s.world.store.runs.versions(s.run)[0].sha256, last_state(s.world.store, s.run)


def last_state(store: Store, run: str) -> str | None:
    with store.db.read() as c:
        return c.scalar(select(version.c.optimizer).where(version.c.run == run, version.c.n == 3))


@pytest.mark.parametrize(
    ("secure", "stride"),
    [
        (False, 61),
        pytest.param(True, 211, marks=pytest.mark.release),
        pytest.param(False, 1, marks=pytest.mark.release),
        pytest.param(True, 7, marks=pytest.mark.release),
    ],
)
def test_a_crash_changes_neither_the_model_nor_the_servers_state(secure: bool, stride: int) -> None:
    with memory_folder() as folder:
        points, *undisturbed = play(folder, at=0, secure=secure)
    for at in range(1, points + 1, stride):
        with memory_folder() as folder:
            assert play(folder, at=at, secure=secure)[1:] == tuple(undisturbed), f"another end after a crash at {at}"
