"""Changes accounts directly in the database of a coordinator on this machine, for its operator."""

from __future__ import annotations

import time
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import quote

from murmur.client import find_access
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
    with closing(Store(_there(data).database_url, clock=time.time)) as store:
        yield store.second_factors


@contextmanager
def people_of(data: Path | None) -> Generator[People]:
    """The accounts in a data folder; raises OperatorError if there is no coordinator's database."""
    settings = _there(data)
    store = Store(settings.database_url, clock=time.time)
    try:
        yield People(store, session_s=settings.session_s, passwords=settings.passwords)
    finally:
        store.close()


def sign_in_link(data: Path | None, name: str | None = None, *, to: str = "", lifetime_s: float = LINK_S) -> str:
    """An address for a single sign-in to the dashboard.

    name: of the account, None for the operator; to: the page to open.
    """
    with people_of(data) as people:
        link = people.link(name, lifetime_s=lifetime_s)
    return f"{find_access(data).url}/login?link={link}" + (f"&next={quote(to)}" if to else "")


def migrated(data: Path | None) -> tuple[str, str]:
    """Upgrade the database of a coordinator; returns its schema before and after."""
    settings = _there(data)
    database = Database(settings.database_url, clock=time.time)
    try:
        before = current(database.engine)
        migrate(database.engine)
        return before, current(database.engine)
    finally:
        database.close()


def _there(data: Path | None) -> Settings:
    settings = Settings.read(data=data)
    if not settings.database and not (settings.data / "murmur.db").exists():
        raise OperatorError(f"there is no coordinator in {settings.data}: `murmur coordinator serve` creates one")
    back_up_before_migration(settings)  # opening the database migrates it
    return settings
