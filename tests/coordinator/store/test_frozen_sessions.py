"""A coordinator stops within a write, in the states that PostgreSQL's own timeouts don't end."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress

import psycopg
import pytest
from sqlalchemy import make_url

from murmur.coordinator.store import Store
from murmur.coordinator.store.sql import engine, frozen_sessions
from murmur.coordinator.store.sql.database import WRITE_LOCK
from murmur.protocol.errors import Unavailable

from ... import postgres
from ...pgbouncer import needs_pgbouncer, pooler
from ...waiting import wait_until

pytestmark = [pytest.mark.slow, needs_pgbouncer]
TAKE_WRITE_LOCK = f"SELECT pg_advisory_xact_lock({WRITE_LOCK})"


@pytest.fixture(scope="module", params=["direct", "pooler"])
def url(request: pytest.FixtureRequest) -> Iterator[str]:
    """A database whose owner has no other rights."""
    with postgres.own_server() as server, ExitStack() as stack:
        address = make_url(server.url)
        folder = str(address.query["host"])
        with psycopg.connect(host=folder, user="murmur", dbname="postgres", autocommit=True) as superuser:
            superuser.execute("CREATE ROLE ordinary LOGIN")
            superuser.execute("CREATE DATABASE ordinary OWNER ordinary")
        if request.param == "pooler":
            address = make_url(stack.enter_context(pooler(folder, "pool_mode = session")))
        yield str(address.set(drivername="postgresql", username="ordinary", database="ordinary"))


def stop_within_batch(connection: psycopg.Connection) -> None:
    connection.pgconn.enter_pipeline_mode()
    connection.pgconn.send_query_params(b"SELECT 1", None)
    connection.pgconn.send_flush_request()
    connection.pgconn.flush()


def stop_before_large_result(connection: psycopg.Connection) -> None:
    connection.pgconn.send_query(b"SELECT repeat('x', 1000) FROM generate_series(1, 100000)")


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(
    ("statement", "stop"),
    [
        (TAKE_WRITE_LOCK, stop_within_batch),
        (TAKE_WRITE_LOCK, stop_before_large_result),
        ("UPDATE lease SET until = 0", stop_within_batch),
    ],
    ids=["batch", "result", "rows"],
)
def test_another_coordinator_takes_over_and_spares_other_programs(url: str, monkeypatch, statement: str, stop):
    monkeypatch.setattr(engine, "SESSION", "SET lock_timeout = '200ms'")
    monkeypatch.setattr(frozen_sessions, "FROZEN_S", 0.1)
    with (
        closing(Store(url, clock=time.time)) as store,
        closing(psycopg.connect(url)) as frozen,
        closing(psycopg.connect(url)) as other_program,
    ):
        assert store.lease.take()
        store.lease.give_back()
        other_program.execute("SELECT * FROM lease; SELECT pg_advisory_xact_lock(1); CREATE TABLE notes (n int)")
        frozen.execute(statement)
        stop(frozen)

        def leads() -> bool:
            with suppress(Unavailable):
                return store.lease.take()
            return False

        assert not leads()
        wait_until(leads, 30, "a new leader")
        store.lease.give_back()
        assert other_program.execute("SELECT count(*) FROM notes").fetchone() == (0,)
