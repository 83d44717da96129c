"""Databases and model stores for tests of their pairing."""

from contextlib import closing
from pathlib import Path

from sqlalchemy import text

from murmur.coordinator.app import create_app
from murmur.coordinator.blobs import open_blobs
from murmur.coordinator.settings import Settings
from murmur.coordinator.store import Store
from murmur.coordinator.store.sql.database import Transaction
from murmur.protocol.recipe import parse_recipe


def open_store(settings: Settings) -> closing[Store]:
    return closing(Store(settings.database_url, clock=lambda: 0.0))


def start(settings: Settings) -> None:
    """Open the storage as a coordinator does at its start."""
    create_app(settings).state.parts.store.close()


def add_runs(settings: Settings, *models: bytes) -> None:
    """Store a run for each model, without giving the database or the store an id."""
    blobs = open_blobs(settings.blobs_location, settings.data / "cache")
    with open_store(settings) as store:
        for model in models:
            with blobs.new() as path:
                path.write_bytes(model)
                sha256 = blobs.adopt(path)
            recipe = parse_recipe({"name": "t", "task": "t"})
            store.runs.start(model.decode(), recipe, sha256=sha256, size=len(model), by="ada")


def old_federation(settings: Settings, *models: bytes) -> Settings:
    """Create the storage of release 0.3.0, with a run for each model."""
    add_runs(settings, *models)
    with open_store(settings) as store, store.db.write() as transaction:
        downgrade_to_0_3_0(transaction)
    return settings


def downgrade_to_0_3_0(transaction: Transaction) -> None:
    """Undo the migrations after that release."""
    transaction.execute(text("DROP TABLE storage"))
    transaction.execute(text("ALTER TABLE client DROP COLUMN totals_answer"))
    transaction.execute(text("ALTER TABLE run DROP COLUMN baselines"))
    transaction.execute(text('ALTER TABLE "round" DROP COLUMN shifts'))
    transaction.execute(text('ALTER TABLE "round" DROP COLUMN change'))
    transaction.execute(text("ALTER TABLE attempt DROP COLUMN scaled"))
    transaction.execute(text("ALTER TABLE attempt DROP COLUMN late"))
    transaction.execute(text("ALTER TABLE run DROP COLUMN provenance"))
    transaction.execute(text("DROP TABLE preparation"))
    transaction.execute(text("DROP TABLE script_output"))
    transaction.execute(text("ALTER TABLE run DROP COLUMN counted"))
    transaction.execute(text('ALTER TABLE "round" DROP COLUMN resting'))
    transaction.execute(text("ALTER TABLE attempt DROP COLUMN resting"))
    transaction.execute(text("ALTER TABLE attempt DROP COLUMN ends_with"))
    transaction.execute(text("ALTER TABLE attempt DROP COLUMN widening"))
    transaction.execute(text("ALTER TABLE run DROP COLUMN turn_at"))
    transaction.execute(text("ALTER TABLE assignment DROP COLUMN step_at"))
    transaction.execute(text("ALTER TABLE assignment DROP COLUMN device"))
    transaction.execute(text("UPDATE alembic_version SET version_num = '0028'"))


def contents(folder: Path) -> dict[Path, bytes | None]:
    """Return all that a folder has, except locks."""
    paths = (path for path in folder.rglob("*") if path.name != "lock")
    return {path: path.read_bytes() if path.is_file() else None for path in paths}
