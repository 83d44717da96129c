"""The operator's direct access to the database of a coordinator on this machine: its accounts and its schema."""

import time
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import quote

from murmur.client import find_access
from murmur.coordinator.admin_commands import admin_command
from murmur.coordinator.pairing import check_database
from murmur.coordinator.service.sign_in import LINK_S, People
from murmur.coordinator.settings import Settings
from murmur.coordinator.store import Store
from murmur.coordinator.store.access.second_factors import SecondFactors
from murmur.coordinator.store.sql.database import Database
from murmur.coordinator.store.sql.migrate import current, migrate
from murmur.coordinator.upgrade import back_up_before_migration
from murmur.protocol.errors import OperatorError


@contextmanager
def second_factors_of(data: Path | None) -> Generator[SecondFactors]:
    """Open the second factors and the sign-in policy of a data folder's coordinator."""
    with closing(Store(_prepare_to_open(data).database_url, clock=time.time)) as store:
        yield store.second_factors


@contextmanager
def people_of(data: Path | None) -> Generator[People]:
    """Open the accounts of a data folder's coordinator. Raise OperatorError if it has no database."""
    settings = _prepare_to_open(data)
    store = Store(settings.database_url, clock=time.time)
    try:
        yield People(store, session_s=settings.session_s, passwords=settings.passwords)
    finally:
        store.close()


def sign_in_link(data: Path | None, name: str | None = None, *, to: str = "", lifetime_s: float = LINK_S) -> str:
    """Return a URL that signs in to the dashboard once.

    Args:
        data: The coordinator's data folder; None for the default.
        name: The account; None for the operator.
        to: The page to open afterwards.
        lifetime_s: How long the link stays valid.
    """
    with people_of(data) as people:
        link = people.link(name, lifetime_s=lifetime_s)
    url = f"{find_access(data).url}/login?link={link}"
    if to:
        url += f"&next={quote(to)}"
    return url


def upgrade_database(data: Path | None) -> tuple[str, str]:
    """Upgrade a coordinator's database, and return its schema revision before and after."""
    settings = _prepare_to_open(data)
    database = Database(settings.database_url, clock=time.time)
    try:
        before = current(database.engine)
        migrate(database.engine)
        return before, current(database.engine)
    finally:
        database.close()


def _prepare_to_open(data: Path | None) -> Settings:
    """Return an existing coordinator's settings, after backing up its database if a migration is due."""
    settings = Settings.read(data=data)
    check_database(settings)
    if not settings.database and not (settings.data / "murmur.db").exists():
        serve_command = admin_command(settings, "serve")
        raise OperatorError(f"there is no coordinator in {settings.data}: `{serve_command}` creates one")
    back_up_before_migration(settings)  # opening the database migrates it
    return settings
