"""Upgrade from the first release, 0.1.0: its data folder, taken during two runs, leads to the right models.

That takes every migration. `tests/e2e/test_upgrade.py` starts from a recent release.

The models are known numbers, from the updates that `fixtures/make_release.py` and these tests send:

    plain   round 1  (1 + 2 + 3 + 4) / 4                                = 2.5
            round 2  2.5 + (1 * 1 + 1 * 3 + 4 * 0.5 + 2 * 0.25) / 8     = 3.3125
            round 3  3.3125 + (1 + 2 + 3 + 2) / 4                       = 5.3125
    masked  round 1  (1 * 0.5 + 2 * -0.25 + 1 * 0.25) / 4               = 0.0625
"""

import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from alembic import command
from alembic.config import Config
from sqlalchemy import Connection, MetaData, Table, create_engine, insert, inspect, select, text

from murmur.coordinator.store import tables
from murmur.coordinator.store.sql.migrate import SCRIPTS
from murmur.privacy.verification import verify
from murmur.protocol.metrics import lower_is_better
from murmur.protocol.recipes.clones import cloned_recipe
from murmur.protocol.views.run_lists import RunQuery

from ..fixtures.release import FOLDER, Member, identity, recall, restore
from .harness import MODEL, World, masked_round, plain_file, service

pytestmark = pytest.mark.slow


DAY_S = 86_400.0


@pytest.fixture
def postgres_template() -> str:
    """No template, because these tests run the migrations."""
    return "template1"


@pytest.fixture
def released(tmp_path: Path, database: str) -> tuple[str, dict[str, Any]]:
    """The URL of a database with the old release's rows, and its agents' state; blobs are in `tmp_path`."""
    saved = restore(tmp_path)
    if database.startswith("postgresql"):
        copy_rows(tmp_path / "murmur.db", database)
    return database, saved


def copy_rows(old: Path, url: str) -> None:
    """Copy a SQLite file's rows to a PostgreSQL database with the first schema."""
    target, source = create_engine(url), create_engine(f"sqlite:///{old}")
    config = Config()
    config.set_main_option("script_location", str(SCRIPTS))
    with target.begin() as c, source.connect() as rows:
        config.attributes["connection"] = c
        command.upgrade(config, "0001")
        target_schema, source_schema = MetaData(), MetaData()
        target_schema.reflect(c)
        source_schema.reflect(rows)
        for table in target_schema.sorted_tables:
            if table.name == "alembic_version":
                continue
            values = [dict(row) for row in rows.execute(select(source_schema.tables[table.name])).mappings()]
            if values:
                c.execute(insert(table), values)
        c.execute(text("SELECT setval(pg_get_serial_sequence('event', 'id'), (SELECT max(id) FROM event))"))
    target.dispose()
    source.dispose()


@pytest.fixture
def upgraded(released: tuple[str, dict[str, Any]], tmp_path: Path) -> Iterator[tuple[World, dict[str, Any]]]:
    """This release's coordinator, started with the old folder a day later."""
    url, saved = released
    world = World(tmp_path, url)
    world.now = saved["now"] + DAY_S
    world.store.rounds.resume()
    yield world, saved
    world.store.close()


def revision(url: str) -> str:
    engine = create_engine(url.replace("postgresql://", "postgresql+psycopg://"))
    with engine.connect() as c:
        number = c.scalar(text("SELECT version_num FROM alembic_version"))
    engine.dispose()
    return str(number)


def test_the_fixture_has_the_schema_of_its_release(released: tuple[str, dict[str, Any]]):
    url, saved = released
    assert revision(url) == "0001"
    engine = create_engine(url)
    assert "run" in inspect(engine).get_table_names() and saved["plain"]["run"] == "run0"
    engine.dispose()


def test_runs_and_versions_of_the_first_release_are_listed(upgraded: tuple[World, dict[str, Any]]):
    """Their tasks, results and order are worked out from its rows."""
    world, _ = upgraded
    with world.store.db.read() as c:
        versions = c.execute(select(tables.version.c.created_at, tables.version.c.ordered_at)).all()
        metrics = c.execute(select(tables.metric).order_by(tables.metric.c.version)).all()
    assert versions and all(row.created_at == row.ordered_at for row in versions)
    listed = {r.id: r for r in world.store.runs.page(RunQuery(task="t", sort="best.accuracy")).runs}
    assert set(listed) == {r.id for r in world.store.runs.all()} and len(listed) == 2
    assert metrics, "the fixture has measured versions"
    for m in metrics:
        run = listed[m.run]
        best_of = min if lower_is_better(m.name) else max
        values = {p.version: p.value for p in metrics if (p.run, p.name) == (m.run, m.name)}
        assert run.latest[m.name] == values[max(values)]
        assert run.best[m.name].value == best_of(values.values())


def test_the_seed_of_a_masked_run_of_the_first_release_counts_as_used(
    released: tuple[str, dict[str, Any]], tmp_path: Path
):
    url, largest = released[0], (1 << 63) - 1
    engine = create_engine(url)
    with engine.begin() as c:
        for run, recipe in c.execute(select(tables.run.c.id, tables.run.c.recipe)).all():
            seed = largest if recipe["secure"]["on"] else largest - 1
            c.execute(tables.run.update().filter_by(id=run).values(recipe=recipe | {"seed": seed}))
    engine.dispose()
    store = World(tmp_path, url).store
    (masked,) = (run.recipe for run in store.runs.all() if run.recipe.secure.on)
    assert store.runs.repeated_recipes(masked)
    assert not store.runs.repeated_recipes(masked.model_copy(update={"seed": largest - 1}))
    store.close()


def everybody(world: World, saved: dict[str, Any]) -> dict[str, Member]:
    return {name: recall(world, name, agent, agent.get("said", {})) for name, agent in saved["agents"].items()}


def model(world: World, run: str, n: int) -> np.ndarray[Any, Any]:
    versions = world.store.runs.versions(run)
    assert versions[0].n == n
    tensors = world.model(run)
    return np.concatenate([tensors["b"].reshape(-1), tensors["w"].reshape(-1)])


def test_a_plain_run_of_the_first_release_ends_in_the_right_model(upgraded: tuple[World, dict[str, Any]]):
    world, saved = upgraded
    run, agents = saved["plain"]["run"], everybody(world, saved["plain"])
    b, c, d = agents["b"], agents["c"], agents["d"]
    np.testing.assert_array_equal(model(world, run, 1), 2.5)
    data = plain_file(MODEL.update(), 3.0)
    state = world.conversation.upload_state("b", b.assignment.id, b.assignment.fence)
    assert (state.offset, state.size) == (len(data) // 2, len(data)), "the upload resumes at its offset"
    b.upload_plain(3.0, 1.0)
    c.upload_plain(0.5, 4.0)
    assert d.poll() is not None
    d.upload_plain(0.25, 2.0)
    agents["a"].work = None
    together(world, list(agents.values()))
    np.testing.assert_array_equal(model(world, run, 2), 3.3125)
    for agent, value in zip(agents.values(), (1.0, 2.0, 3.0, 2.0), strict=True):
        assert agent.poll() is not None
        agent.upload_plain(value, 1.0)
    together(world, list(agents.values()))
    np.testing.assert_array_equal(model(world, run, 3), 5.3125)
    for agent in agents.values():
        assert agent.poll() is not None, "the run ends with an evaluation"
        agent.upload_plain(0.0, 1.0)
    world.tick()
    detail = world.store.runs.detail(run)
    assert detail.run.state == "finished"
    assert [r.state for r in detail.rounds] == ["committed"] * 4
    assert sorted(p.client for p in detail.rounds[1].assignments if p.state == "counted") == ["a", "b", "c", "d"]
    texts = {str(m.round): world.store.manifests.text(run, m.round) for m in world.store.manifests.of(run)}
    report = verify(texts)  # the old release had none, so the chain starts with the round during the upgrade
    assert report.ok and (report.chains[0].first, report.chains[0].last) == (2, 4)
    assert "starts_late" in {note.code for note in report.notes}


def test_a_masked_run_of_the_first_release_stops_and_its_clone_trains(upgraded: tuple[World, dict[str, Any]]):
    world, saved = upgraded
    run = saved["masked"]["run"]
    world.tick()
    view = world.store.runs.view(run)
    assert (view.state, view.why.values) == ("stopped", {"command": f"murmur run clone {run} --init {run}@0"})

    agents = [Member(world=world, name=name, key=identity(name)) for name in saved["masked"]["agents"]]
    for agent in agents:
        agent.poll()
    (first_model,) = world.store.runs.versions(run)
    clone = service(world).start_run(cloned_recipe(view, {}), first_model.sha256, by="ada")
    masked_round(world, agents, [0.5, -0.25, 0.25], [1, 2, 1])
    np.testing.assert_allclose(model(world, clone, 1), 0.0625, atol=2e-6)


def together(world: World, agents: list[Member]) -> None:
    """Bring all agents online for the next round's selection, and none of another run."""
    world.now += 100.0
    for agent in agents:
        agent.poll(busy=agent.work is not None)
    world.tick()


# The restart resets deadlines. store/test_earlier_rules.py and test_reasons.py cover what migrations do to the others.
CHANGED_COLUMNS = {"attempt.state_at", "client.info"}


def test_every_row_of_the_first_release_is_still_there(upgraded: tuple[World, dict[str, Any]], tmp_path: Path):
    """An upgrade adds columns and tables, and does not change existing values."""
    world, _ = upgraded
    old = create_engine("sqlite://")
    raw = old.raw_connection()
    assert isinstance(raw.driver_connection, sqlite3.Connection)
    raw.driver_connection.executescript((FOLDER / "murmur.sql").read_text())
    before, after = MetaData(), MetaData()
    with old.connect() as a, world.store.db.engine.connect() as b:
        before.reflect(a)
        after.reflect(b)
        for name, table in before.tables.items():
            if name in ("alembic_version", "sqlite_sequence"):
                continue
            columns = [column.name for column in table.columns if f"{name}.{column.name}" not in CHANGED_COLUMNS]
            assert rows(a, table, columns) == rows(b, after.tables[name], columns), name
    raw.close()
    old.dispose()


def rows(connection: Connection, table: Table, columns: list[str]) -> list[Any]:
    query = select(*(table.c[name] for name in columns)).order_by(*(table.c[key.name] for key in table.primary_key))
    return list(connection.execute(query))
