"""A real PgBouncer (`apt-get install pgbouncer`)."""

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from sqlalchemy import create_engine, text

from . import postgres
from .waiting import wait_until

PGBOUNCER = shutil.which("pgbouncer")
needs_pgbouncer = pytest.mark.skipif(
    not (PGBOUNCER and postgres.binaries()), reason="PgBouncer or PostgreSQL is not installed"
)
CONFIGURATION = """
[databases]
postgres = host={server} user=murmur
ordinary = host={server} user=ordinary
[pgbouncer]
unix_socket_dir = {folder}
auth_type = any
"""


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
