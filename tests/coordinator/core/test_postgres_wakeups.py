"""Notifications between coordinators on one PostgreSQL."""

from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest
from sqlalchemy.exc import TimeoutError as PoolTimeout

from murmur.coordinator.core import postgres_wakeups
from murmur.coordinator.core.cloned_agents import ClonedAgents
from murmur.coordinator.core.wakeups import Hub
from murmur.protocol.errors import Conflict

from ...waiting import wait_until
from ..harness import World

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("database", ["postgres"], indirect=True)]
Pair = list[tuple[Hub, ClonedAgents]]


@pytest.fixture
def pair(world: World, monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    monkeypatch.setattr(postgres_wakeups, "INTERVAL_S", 0.02)
    made = [(Hub(), ClonedAgents(lambda: 0.0)) for _ in range(2)]
    with ExitStack() as stack:
        for n, (hub, cloned) in enumerate(made):
            stack.enter_context(closing(postgres_wakeups.Bus(world.store.db, hub, cloned, process_id=str(n))))
        wait_until(lambda: all(hub.last_wakeup("anyone") for hub, _ in made), 10, "a notification")
        yield made


def test_a_clone_at_another_coordinator_is_refused_and_the_first_agent_is_notified(pair: Pair):
    (_, here), (_, there) = pair
    here.admit_poll("clinic", "first")
    there.admit_poll("clinic", "first")

    def told_and_refused() -> bool:
        told = here.admit_poll("clinic", "first")
        try:
            there.admit_poll("clinic", "second")
        except Conflict:
            return told
        return False

    wait_until(told_and_refused, 10, "a notification")


def test_notifications_continue_after_an_exhausted_pool(pair: Pair, world: World, caplog: pytest.LogCaptureFixture):
    def exhausted(_: object) -> None:
        raise PoolTimeout

    (here, _), (there, _) = pair
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world.store.db, "scalar_without_queuing", exhausted)
        here.committed(6)
        wait_until(lambda: "not notified" in caplog.text, 10, "a notification")
    here.committed(7)
    wait_until(lambda: there.newest_event == 7, 10, "a notification")


def test_closing_right_after_a_notice_sends_it_and_returns(pair: Pair, world: World):
    hub = Hub()
    with closing(postgres_wakeups.Bus(world.store.db, hub, ClonedAgents(lambda: 0.0), process_id="third")):
        hub.committed(7)
    wait_until(lambda: pair[0][0].newest_event == 7, 10, "a notification")
