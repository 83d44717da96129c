"""Reasons in the database: codes and values next to the text, and the migration of rows that had only the text."""

from pathlib import Path

from sqlalchemy import NullPool, create_engine, text

from murmur.coordinator.store import Store
from murmur.coordinator.store.sql.migrate import migrate
from murmur.protocol.messages import Failure
from murmur.protocol.reasons import Why
from murmur.protocol.views import RunDetail, Track

from ...fixtures.release import restore
from ..harness import World


def test_rows_events_and_json_have_the_code_and_values(world: World):
    agents = [world.agent(name) for name in "ab"]
    run = world.start(rounds=1, secure={"on": False}, cohort={"min": 1, "attempts": 1, "patience_s": 10})
    world.tick()
    agents[0].poll()
    mine = agents[0].assignment
    detail = Why.COHORT_TOO_SMALL(n=3, asked=5)
    world.conversation.fail(
        "a", mine.id, Failure(fence=mine.fence, code="privacy_refusal:policy_min_clients", detail=detail)
    )
    world.tick(seconds=11)
    stored = RunDetail.model_validate_json(world.store.runs.detail(run).model_dump_json())
    left = {"code": "clients_left", "values": {"n": 0, "state": "collecting", "needed": 1}}
    assert stored.current and stored.run.cause
    assert stored.run.reason_data == stored.current.reason_data == left
    assert stored.run.reason == "too few sites remained while collecting: 0 of the 1 needed"
    refused, silent = stored.current.assignments
    assert silent.reason_data == {"code": "no_contact", "values": {"s": 10, "state": "collecting"}}
    why = {"code": "cohort_too_small", "values": {"n": 3, "asked": 5}}
    assert refused.reason_data == {"code": "site_refused", "values": {"refusal": "policy_min_clients", "why": why}}
    assert stored.run.cause.reason_data == refused.reason_data
    events = [e.data["reason_data"] for e in world.store.events.since(0) if "reason" in e.data]
    assert events == [refused.reason_data, silent.reason_data, left, left]


def test_a_resumed_run_has_no_reason(world: World):
    run = world.start(rounds=1, secure={"on": False})
    world.store.runs.pause(run, Why.PAUSED_BY(by="ada"), by="ada")
    assert world.store.runs.view(run).reason_data == {"code": "paused_by", "values": {"by": "ada"}}
    world.store.runs.resume(run, by="ada")
    assert world.store.runs.view(run).why.code is None


def test_after_the_migration_a_late_client_is_still_not_lost(tmp_path: Path):
    restore(tmp_path)
    url = f"sqlite:///{tmp_path / 'murmur.db'}"
    engine = create_engine(url, poolclass=NullPool)
    migrate(engine, to="0018")
    with engine.begin() as c:
        run, late, silent = c.execute(text("SELECT run, min(client), max(client) FROM assignment GROUP BY run")).all()[
            0
        ]
        c.execute(text("UPDATE assignment SET state = 'counted'"))
        drop = text("UPDATE assignment SET state = 'dropped', reason = :why WHERE id = :run || '.1.1.' || :client")
        c.execute(drop, {"run": run, "client": late, "why": "the round had enough updates before this one came"})
        c.execute(drop, {"run": run, "client": silent, "why": "not heard for 60 s while keys"})
    engine.dispose()
    store = Store(url, clock=lambda: 0.0)
    tracks: dict[str, Track] = store.records.all()
    parts = {a.client: a for a in store.runs.round(run, 1).assignments}
    store.close()
    assert (tracks[late].lost, tracks[silent].lost) == (0, 1)
    assert parts[late].why.code is Why.LATE
    assert parts[silent].reason_data == {"code": "no_contact", "values": {"s": "60", "state": "keys"}}
