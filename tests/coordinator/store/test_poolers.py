"""PostgreSQL behind a real PgBouncer (`apt-get install pgbouncer`)."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest
from sqlalchemy import create_engine, make_url, text

from murmur.coordinator.store import Store
from murmur.coordinator.store.sql.engine import wait_for_server

from ... import postgres
from ...waiting import wait_until

PGBOUNCER = shutil.which("pgbouncer")
pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(not (PGBOUNCER and postgres.binaries()), reason="PgBouncer or PostgreSQL is not installed"),
]
CONFIGURATION = """
[databases]
postgres = host={server} user=murmur
ordinary = host={server} user=ordinary
[pgbouncer]
unix_socket_dir = {folder}
auth_type = any
"""


@pytest.fixture(scope="module")
def server_folder() -> Iterator[str]:
    with postgres.own_server() as server:
        yield str(make_url(server.url).query["host"])


@contextmanager
def pooler(server_folder: str, settings: str) -> Iterator[str]:
    """The URL of a PgBouncer that has three idle connections to the server."""
    with tempfile.TemporaryDirectory(prefix="murmur-pooler-", dir="/tmp") as name:  # socket paths must be short
        folder = Path(name)
        (folder / "ini").write_text(CONFIGURATION.format(server=server_folder, folder=folder) + settings)
        if user := postgres.unprivileged_user():
            shutil.chown(folder, user)
            shutil.chown(folder / "ini", user)

        url = f"postgresql+psycopg://murmur@/postgres?host={folder}&port=6432"
        with subprocess.Popen([str(PGBOUNCER), "--quiet", folder / "ini"], user=user) as process:
            try:
                wait_until((folder / ".s.PGSQL.6432").exists, 60, "PgBouncer")
                fill_pool(url)
                yield url
            finally:
                process.kill()


def fill_pool(url: str) -> None:
    engine = create_engine(url)
    with ExitStack() as stack:
        for _ in range(3):
            stack.enter_context(engine.connect()).execute(text("SELECT 1"))
    engine.dispose()


@pytest.mark.parametrize("round_robin", [0, 1])
def test_transaction_pooling_is_refused_at_the_start(server_folder: str, tmp_path: Path, round_robin: int):
    with pooler(server_folder, f"pool_mode = transaction\nserver_round_robin = {round_robin}") as url:
        serve = "coordinator", "serve", "--data", tmp_path, "--port", "0", "--database", url
        done = subprocess.run([sys.executable, "-m", "murmur", *serve], capture_output=True, text=True, timeout=120)
    assert done.returncode == 1 and "Traceback" not in done.stderr
    assert "pool_mode = session" in " ".join(done.stderr.split())


def test_session_pooling_works(server_folder: str):
    with pooler(server_folder, "pool_mode = session") as url, closing(Store(url, clock=time.time)) as store:
        wait_for_server(store.db.engine)
        store.accounts.add("ada", "admin", None, by="operator")
        assert store.accounts.role("ada") == "admin"
