"""The real service behind the real router, and browsers for it."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import cache
from pathlib import Path
from unittest.mock import patch

import pytest
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.coordinator.store.sql import database

from .federation import Federation, add_hospitals, add_users
from .harness import OWN, application

# All tests use one engine, because a new one compiles each query again.
_open_engine = cache(database.open_engine)


def _copy(source: Path, target: Path) -> None:
    with closing(sqlite3.connect(source)) as old, closing(sqlite3.connect(target)) as new:
        old.backup(new)


@pytest.fixture(scope="session")
def snapshots(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A coordinator's folder, with copies of its database from which the tests start."""
    folder = tmp_path_factory.mktemp("federation")
    federation = Federation(folder)
    for name, fill in (("users", add_users), ("hospitals", add_hospitals)):
        fill(federation)
        _copy(folder / "murmur.db", folder / f"{name}.db")
    federation.store.close()
    return folder


@pytest.fixture
def federation(snapshots: Path, request: pytest.FixtureRequest) -> Iterator[Federation]:
    """The federation of `add_hospitals`; with the mark `ONLY_USERS`, one without clients and runs."""
    _copy(snapshots / f"{getattr(request, 'param', 'hospitals')}.db", snapshots / "murmur.db")
    with patch.object(database, "open_engine", _open_engine):
        federation = Federation(snapshots)
    yield federation
    federation.store.close()


@pytest.fixture
def console(federation: Federation) -> Service:
    return federation.service


@pytest.fixture
def browse(federation: Federation) -> Callable[[str], TestClient]:
    """A client signed in with the named account ("" for none); sends forms like Murmur's own pages."""

    def signed_in(user: str) -> TestClient:
        app = application(federation.service)
        client = TestClient(app, base_url="http://127.0.0.1", headers=OWN, follow_redirects=False)
        if user:
            client.cookies.set("murmur", federation.session(user))
        return client

    return signed_in


@pytest.fixture
def admin(browse: Callable[[str], TestClient]) -> TestClient:
    return browse("ada")


@pytest.fixture
def viewer(browse: Callable[[str], TestClient]) -> TestClient:
    return browse("vera")


@pytest.fixture
def stranger(browse: Callable[[str], TestClient]) -> TestClient:
    return browse("")
