"""Upgrades a database to this release's schema with the steps in `coordinator/migrations`."""

from __future__ import annotations

from functools import cache
from pathlib import Path

from alembic import command
from alembic.config import Config
from alembic.migration import MigrationContext
from alembic.script import ScriptDirectory
from sqlalchemy import Engine, text

from murmur.protocol.errors import OperatorError

SCRIPTS = Path(__file__).parents[2] / "migrations"
MIGRATIONS_LOCK = 0x6D75726D7573


@cache
def revisions() -> tuple[str, frozenset[str]]:
    """This release's schema revision, and all revisions that it can upgrade."""
    scripts = ScriptDirectory.from_config(_config())
    return scripts.get_current_head() or "", frozenset(script.revision for script in scripts.walk_revisions())


def current(engine: Engine) -> str:
    """A database's schema revision; empty for one without tables."""
    with engine.connect() as connection:
        return MigrationContext.configure(connection).get_current_revision() or ""


def _config() -> Config:
    config = Config()
    config.set_main_option("script_location", str(SCRIPTS))
    return config


def migrate(engine: Engine, to: str = "head") -> None:
    """Upgrade to the newest schema, or to another one.

    Raises OperatorError, without changes, for a database of a newer release.
    """
    newest, known = revisions()
    config = _config()
    with engine.begin() as connection:
        # several processes may start at the same time, but only one upgrades
        if connection.dialect.name == "postgresql":
            connection.execute(text("SET LOCAL lock_timeout = 0"))  # migrations may take minutes
            connection.execute(text("SELECT pg_advisory_xact_lock(:key)"), {"key": MIGRATIONS_LOCK})
        found = MigrationContext.configure(connection).get_current_revision()
        if found == newest:
            return
        if newer := {found, to} - {None, "", "head", *known}:  # `to` is another database's schema when rows are copied
            raise OperatorError(
                f"the database has schema {newer.pop()!r} of a newer release: install that release (for containers, "
                "its image) again, or restore a backup with `murmur coordinator restore`"
            )
        config.attributes["connection"] = connection
        command.upgrade(config, to)
