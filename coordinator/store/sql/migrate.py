"""Schema upgrades, with the steps in `coordinator/migrations`."""

from functools import cache
from pathlib import Path

from alembic import command
from alembic.config import Config
from alembic.migration import MigrationContext
from alembic.script import ScriptDirectory
from sqlalchemy import Engine, text

from murmur.protocol.errors import OperatorError

SCRIPTS = Path(__file__).parents[2] / "migrations"
MIGRATIONS_LOCK = 0x6D75726D7573  # key of a PostgreSQL advisory lock; an arbitrary number that no other lock uses


@cache
def revisions() -> tuple[str, frozenset[str]]:
    """Return this release's schema revision, and all revisions that it can upgrade."""
    scripts = ScriptDirectory.from_config(_config())
    newest = scripts.get_current_head() or ""
    return newest, frozenset(script.revision for script in scripts.walk_revisions())


def current(engine: Engine) -> str:
    """Return a database's schema revision; an empty string if it has no tables."""
    with engine.connect() as connection:
        return MigrationContext.configure(connection).get_current_revision() or ""


def _config() -> Config:
    config = Config()
    config.set_main_option("script_location", str(SCRIPTS))
    return config


def migrate(engine: Engine, to: str = "head") -> None:
    """Upgrade a database to the newest schema, or to the revision `to`, in one transaction.

    Raises:
        OperatorError: The database, or `to`, belongs to a newer release. Nothing is changed.
    """
    newest, known = revisions()
    config = _config()
    with engine.begin() as connection:
        # several processes may start at the same time, but only one upgrades
        if connection.dialect.name == "postgresql":
            connection.execute(text("SET LOCAL lock_timeout = 0"))  # migrations may take minutes
            connection.execute(text("SELECT pg_advisory_xact_lock(:key)"), {"key": MIGRATIONS_LOCK})

        revision = MigrationContext.configure(connection).get_current_revision()
        if revision == newest:
            return

        # `to` is checked too, because it is another database's schema when rows are copied.
        unknown_revisions = {revision, to} - {None, "", "head", *known}
        if unknown_revisions:
            raise OperatorError(
                f"the database has schema {unknown_revisions.pop()!r} of a newer release: install that release "
                "(for containers, its image) again, or restore a backup with `murmur coordinator restore`"
            )

        config.attributes["connection"] = connection
        command.upgrade(config, to)
