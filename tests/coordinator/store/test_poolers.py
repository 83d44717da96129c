"""PostgreSQL behind a real PgBouncer (`apt-get install pgbouncer`)."""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import make_url

from murmur.coordinator.store import Store
from murmur.coordinator.store.sql.engine import wait_for_server

from ... import postgres
from ...pgbouncer import needs_pgbouncer, pooler

pytestmark = [pytest.mark.slow, needs_pgbouncer]


@pytest.fixture(scope="module")
def server_folder() -> Iterator[str]:
    with postgres.own_server() as server:
        yield str(make_url(server.url).query["host"])


@pytest.mark.release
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
