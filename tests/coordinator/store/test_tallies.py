"""Sums by client are the same before and after ended runs were added to the table."""

from pathlib import Path

import pytest
from sqlalchemy import create_engine, text, update

from murmur.coordinator.store import tables
from murmur.coordinator.store.sql.migrate import migrate
from murmur.protocol.views.budgets import OwnerBudget
from murmur.protocol.views.run_lists import RunQuery

from ..harness import PLAIN, Agent, World, plain_round, service

pytestmark = pytest.mark.slow


def test_privacy_and_assignments_add_up_over_runs_also_deleted_ones(world: World, agents: list[Agent], monkeypatch):
    monkeypatch.setattr("murmur.coordinator.core.cleanup.SPACE_CHECK_S", float("inf"))  # only this test adds runs
    store, runs = world.store, list[str]()
    for who in ("abc", "abc", "bcd", "abc"):
        runs.append(world.start(cohort={"min": 3, "clients": [*who]}, **PLAIN))
        plain_round(world, [a for a in agents if a.name in who], [0.0] * 3, [1] * 3)
        store.runs.stop(runs[-1], by="ada")

    def spent(run: str, value: float | None, accountant: str = "pld") -> None:
        shown = {"value": value, "delta": 0.125, "unit": "client", "accountant": accountant}
        with store.db.write() as t:
            t.execute(update(tables.run).where(tables.run.c.id == run).values(dp=True, epsilon=shown))

    spent(runs[0], 1.5)
    spent(runs[1], 3.0, "rdp")
    spent(runs[2], None)
    store.deletion.delete(runs[0], by="ada")
    before = store.tallies.owners()
    assert before[0] == OwnerBudget(client="a", epsilon=4.5, delta=0.25, counted=2, unbounded=1)
    assert before[3] == OwnerBudget(client="d", epsilon=None, delta=0.125, counted=1)
    assert store.tallies.add_ended() and not store.tallies.add_ended()
    assert store.tallies.owners() == before and store.ledger.unreported() == [runs[1]]
    spent(runs[1], 2.0)
    assert store.tallies.add_ended() and store.tallies.owners()[0].epsilon == 3.5
    assert store.tallies.assignments() == {"a": (3, 0), "b": (4, 0), "c": (4, 0), "d": (1, 0)}
    page = service(world).budgets(RunQuery(dp=True, limit=2))
    rest = service(world).budgets(RunQuery(dp=True, after=page.after))
    assert [b.run for b in (*page.budgets, *rest.budgets)] == runs[2::-1]


def test_the_migration_marks_earlier_runs_with_differential_privacy(tmp_path: Path):
    engine = create_engine(f"sqlite:///{tmp_path / 'old.db'}")
    migrate(engine, to="0014")
    row = "INSERT INTO run (id, name, state, reason, recipe, created_at, created_by) "
    row += "VALUES (:id, '', 'finished', '', :r, 0, '')"
    recipes = {"oldest": "{}", "off": '{"dp": {"mode": "off"}}', "local": '{"dp": {"mode": "local"}}'}
    with engine.begin() as c:
        c.execute(text(row), [{"id": id, "r": recipe} for id, recipe in recipes.items()])
    migrate(engine)
    with engine.connect() as c:
        assert c.scalars(text("SELECT id FROM run WHERE dp AND NOT tallied")).all() == ["local"]
    engine.dispose()
