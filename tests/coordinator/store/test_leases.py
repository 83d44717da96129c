"""The leader of several coordinators keeps its lease while the database and its conductor are busy."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest
from sqlalchemy import select, update

from murmur.coordinator.core import conductor
from murmur.coordinator.store import Store
from murmur.coordinator.store.leases import LeaseLost
from murmur.coordinator.store.tables import lease

from ...waiting import wait_until
from ..harness import World

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("database", ["postgres"], indirect=True)]


@pytest.fixture
def other(world: World) -> Iterator[Store]:
    """A second coordinator, while the first one is the leader."""
    with closing(Store(world.url, clock=lambda: world.now)) as store:
        assert world.store.lease.take()
        yield store


def expires_at(store: Store, value: float | None = None) -> float:
    if value is not None:
        store.db.scalar_without_queuing(update(lease).values(until=value).returning(lease.c.until))
    return store.db.scalar_without_queuing(select(lease.c.until))


def test_renewal_and_standby_wait_neither_for_the_write_lock_nor_for_a_connection(world: World, other: Store):
    with other.db.write(), ExitStack() as connections:
        for _ in range(40):
            connections.enter_context(world.store.db.engine.connect())
        assert expires_at(other, 0.0) == 0
        assert world.store.lease.take()
        assert expires_at(other) > 0
        expires_at(other, 1e12)
        assert not other.lease.take()


def test_a_former_leader_can_neither_renew_nor_write(world: World, other: Store):
    expires_at(other, 0.0)
    assert other.lease.take()
    expires_at(other, 1e12)
    assert not world.store.lease.renew()
    with pytest.raises(LeaseLost), world.store.db.write() as t:
        world.store.lease.check(t)
    assert not world.store.lease.take()


def test_the_lease_is_renewed_during_a_long_tick(world: World, other: Store, monkeypatch: pytest.MonkeyPatch):
    ticking, done = threading.Event(), threading.Event()
    monkeypatch.setattr(world.conductor, "tick", lambda: ticking.set() or done.wait())
    world.hub.wake_conductor()
    thread = conductor.start_conductor(world.conductor)
    try:
        assert ticking.wait(30)
        expires_at(other, 0.0)
        wait_until(lambda: expires_at(other) > 0, 30, "a renewal")
    finally:
        world.hub.stop()
        done.set()
        thread.join()
    assert expires_at(other) == 0  # given back, and not renewed afterwards
