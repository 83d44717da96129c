"""A database is copied before a newer release migrates it, and copies hold the same rows on every kind."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import Engine, NullPool, create_engine, select, text

from murmur.commands.coordinator.accounts import upgrade_database
from murmur.coordinator.app import create_app
from murmur.coordinator.backup import backup, restore
from murmur.coordinator.settings import Settings
from murmur.coordinator.store import Store, tables
from murmur.coordinator.store.sql.migrate import current, migrate, revisions
from murmur.coordinator.upgrade import back_up_before_migration
from murmur.protocol.errors import OperatorError

from .harness import World

pytestmark = pytest.mark.slow


def rows(url: str) -> dict[str, list[tuple[object, ...]]]:
    """All rows of a database, by table."""
    store = Store(url, clock=lambda: 0.0)
    with store.db.read() as connection:
        found = {
            table.name: sorted(map(tuple, connection.execute(select(table))), key=repr)
            for table in tables.metadata.sorted_tables
        }
    store.close()
    return found


def test_a_backup_can_be_restored_to_either_kind_of_database(world: World, database: str, tmp_path: Path):
    world.agent("a")
    world.start(rounds=2, secure={"on": False})
    world.tick()
    before = rows(database)
    assert before["client"] and before["event"] and before["run"]
    (tmp_path / "data").mkdir()
    here = Settings(data=tmp_path / "data", database=database, blobs=str(tmp_path / "blobs"))
    backup(here, tmp_path / "copy", incomplete=True)
    assert rows(f"sqlite:///{tmp_path}/copy/murmur.db") == before
    with pytest.raises(OperatorError, match="is not empty: create a new one"):
        restore(tmp_path / "copy", Settings(data=tmp_path / "other", database=database), incomplete=True)
    if database.startswith("postgresql"):
        engine = create_engine(database)
        with engine.begin() as connection:
            connection.execute(text("DROP SCHEMA public CASCADE"))
            connection.execute(text("CREATE SCHEMA public"))
        engine.dispose()
        restore(tmp_path / "copy", Settings(data=tmp_path / "new", database=database), incomplete=True)
        after = rows(database)
        # The restore records itself, pauses the run and awaits the site's report.
        assert {table for table in after if after[table] != before[table]} == {"audit", "event", "run", "site_memory"}
        assert all(row in after[table] for table in ("audit", "event") for row in before[table])
        world.start(rounds=1, secure={"on": False})  # ids of events continue behind the copied ones


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = create_engine(f"sqlite:///{tmp_path}/murmur.db", poolclass=NullPool)
    yield engine
    engine.dispose()


def test_an_older_database_is_copied_before_its_migration(tmp_path: Path, engine: Engine):
    settings, newest = Settings(data=tmp_path), revisions()[0]
    assert back_up_before_migration(settings) is None  # nothing is there yet
    migrate(engine, to="0010")
    (tmp_path / "tls").mkdir()
    (tmp_path / "tls" / "ca.pem").write_text("the CA")
    copy = back_up_before_migration(settings)
    assert copy is not None and copy.parent == tmp_path / "before-upgrade" and copy.name.startswith("0010-")
    migrate(engine)
    restore(copy, Settings(data=tmp_path / "old"))
    assert current(create_engine(f"sqlite:///{tmp_path}/old/murmur.db", poolclass=NullPool)) == "0010"
    assert (tmp_path / "old" / "tls" / "ca.pem").read_text() == "the CA" and current(engine) == newest
    assert back_up_before_migration(settings) is None

    for _ in range(2):  # this release records the restore at its first start
        store = create_app(Settings(data=tmp_path / "old", insecure_http=True)).state.parts.store
        actions = [entry.action for entry in store.audit.entries()]
        store.close()
    assert actions == ["coordinator restored"]


def test_the_command_that_migrates_makes_a_backup_too(tmp_path: Path, engine: Engine):
    migrate(engine, to="0010")
    assert upgrade_database(tmp_path)[0] == "0010" and len(list(tmp_path.glob("before-upgrade/0010-*/murmur.db"))) == 1


def test_an_older_release_says_that_the_data_is_newer(tmp_path: Path, engine: Engine):
    migrate(engine)
    with engine.begin() as connection:
        connection.execute(text("UPDATE alembic_version SET version_num = '9999'"))
    assert back_up_before_migration(Settings(data=tmp_path)) is None
    with pytest.raises(OperatorError, match=r"schema '9999' of a newer release: install that release .*its image"):
        migrate(engine)
