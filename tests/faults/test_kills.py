"""The coordinator is killed repeatedly with SIGKILL during a run, which must end with the same model."""

import random
import time
from collections.abc import Callable

import pytest

from murmur.protocol.views import EventView

from .federation import Coordinator, Federation, check_exact, finish, recipe, wait_until

pytestmark = pytest.mark.slow

EVENTS = {False: 11, True: 27}  # of an uninterrupted round, plain and masked


def killed(
    coordinator: Coordinator, federation: Federation, draw: random.Random, *, kills: int, rounds: int, secure: bool
) -> None:
    """The kills are distributed over the run's events, not over time, so that they hit every state of a round."""
    coordinator.start()
    federation.open_doors(coordinator)
    run = federation.start_run(coordinator, recipe(rounds, secure=secure))
    seen: list[EventView] = []

    def seen_more_than(n: int) -> bool:
        seen.extend(coordinator.ask(lambda c: c.events(seen[-1].id if seen else 0, run)))
        return len(seen) > n

    for n in sorted(draw.choices(range(EVENTS[secure] * rounds), k=kills)):
        wait_until(lambda n=n: seen_more_than(n), 60, f"event {n}")
        time.sleep(draw.uniform(0.0, 0.1))
        coordinator.kill()
        coordinator.start()
    finish(coordinator, run)
    check_exact(coordinator, run, rounds, secure=secure)


def test_a_coordinator_killed_at_random_instants_ends_in_the_same_model(
    coordinator: Callable[..., Coordinator], federation: Federation, draw: random.Random
):
    killed(coordinator(), federation, draw, kills=2, rounds=2, secure=True)


@pytest.mark.release
@pytest.mark.parametrize("secure", [False, True], ids=["plain", "masked"])
def test_fifty_kills_end_in_the_same_model(
    coordinator: Callable[..., Coordinator], federation: Federation, draw: random.Random, secure
):
    killed(coordinator(), federation, draw, kills=50, rounds=5, secure=secure)
