"""Runs a coordinator in a separate process, like a user, and measures it with /proc."""

import asyncio
import os
import resource
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from sqlalchemy import Engine, NullPool, create_engine
from sqlalchemy.engine import make_url

from murmur.client import Client, find_access

START_S = 60.0
AT_REST = 0.1  # of a core
SPARE_FILES = 500  # in addition to one socket per agent: database connections, libraries, blobs
_TICKS = os.sysconf("SC_CLK_TCK")


class Coordinator:
    """`murmur coordinator serve` with a data folder; can be killed and restarted on the same port."""

    def __init__(self, folder: Path, postgres: str = "") -> None:
        """postgres: URL of a server's database `postgres`; the coordinator gets its own database there until `stop`."""
        self.data = folder / "coordinator"
        self.data.mkdir(parents=True, exist_ok=True)
        self._postgres = postgres
        self._database = f"murmur_benchmark_{secrets.token_hex(4)}"
        self.url = f"sqlite:///{self.data / 'murmur.db'}"
        if postgres:
            self._on_server(f"CREATE DATABASE {self._database}")
            self.url = make_url(postgres).set(database=self._database).render_as_string(hide_password=False)
        self.port = free_port()
        self._blobs = self.data / "blobs"
        self._log = folder / "coordinator.log"
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Coordinator:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        self._engine.dispose()
        if self._postgres:
            self._on_server(f"DROP DATABASE {self._database} WITH (FORCE)")

    def another(self, folder: Path) -> Coordinator:
        """A further coordinator on this one's PostgreSQL database and blobs; `start` and `stop` it."""
        other = Coordinator(folder)
        other.url = self.url
        other._postgres = self._postgres
        other._blobs = self._blobs
        return other

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def start(self, *, wait: bool = True) -> None:
        access_file = self.data / "operator.json"
        access_file.unlink(missing_ok=True)
        command = [sys.executable, "-m", "murmur", "coordinator", "serve", "--insecure-http"]
        command += ["--data", str(self.data), "--port", str(self.port)]
        command += ["--database", self.url, "--blobs", str(self._blobs)] if self._postgres else []
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log)
        deadline_s = time.monotonic() + START_S
        while wait and not access_file.exists():
            if self._process.poll() is not None or time.monotonic() > deadline_s:
                raise RuntimeError(f"the coordinator did not start:\n{self.log()}")
            time.sleep(0.02)

    def kill(self) -> None:
        """Send SIGKILL, which has the same effect as a power loss or the out-of-memory killer."""
        assert self._process is not None
        self._engine.dispose()  # or SQLite would have less to recover
        self._process.kill()
        self._process.wait()

    def stop(self) -> None:
        if self._process is None or self._process.poll() is not None:
            return
        self._process.terminate()
        try:
            self._process.wait(30)
        except subprocess.TimeoutExpired:
            self.kill()

    def admin(self) -> Client:
        return Client(find_access(self.data))

    def log(self) -> str:
        return self._log.read_text()[-3000:]

    def ask_database(self, question: str, *values: object) -> Any:
        """The first column of the first row, read directly from the database."""
        return next(iter(self.column(question, *values)), None)

    def column(self, question: str, *values: object) -> list[Any]:
        statement = question.replace("?", "%s") if self._postgres else question
        with self._engine.connect() as connection:
            return [row[0] for row in connection.exec_driver_sql(statement, values)]

    @cached_property
    def _engine(self) -> Engine:
        """It keeps its connection: a new one parses SQLite's schema, which takes time from what is measured."""
        if self._postgres:
            return create_engine(self.url)
        return create_engine(f"sqlite:///file:{self.data / 'murmur.db'}?mode=ro&uri=true&timeout=30")

    def _on_server(self, statement: str) -> None:
        engine = create_engine(self._postgres, poolclass=NullPool, isolation_level="AUTOCOMMIT")
        with engine.connect() as connection:
            connection.exec_driver_sql(statement)

    # What /proc says

    def memory(self) -> dict[str, float]:
        """Resident memory in MB: total, anonymous, and the peak since `forget_peak`."""
        lines = Path(f"/proc/{self.pid}/status").read_text().splitlines()
        fields = {name: value for name, _, value in (line.partition(":") for line in lines)}
        names = {"rss": "VmRSS", "anonymous": "RssAnon", "peak": "VmHWM"}
        return {name: int(fields[key].split()[0]) * 1024 / 1e6 for name, key in names.items()}

    def forget_peak(self) -> None:
        Path(f"/proc/{self.pid}/clear_refs").write_text("5")

    def cpu_s(self) -> float:
        """CPU seconds, user and system, of all threads so far."""
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / _TICKS

    def helpers_rss_mb(self) -> float:
        """Resident memory of its child processes, such as the aggregation worker."""
        pids = _children(self.pid)
        total = 0
        for pid in pids:
            lines = Path(f"/proc/{pid}/status").read_text().splitlines()
            total += sum(int(line.split()[1]) for line in lines if line.startswith("VmRSS"))
        return total * 1024 / 1e6


def allow_files(connections: int) -> None:
    """Raise the limit of open sockets for this process and its children; exits with a message if that fails."""
    needed_files = connections + SPARE_FILES
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft >= needed_files:
        return
    if hard != resource.RLIM_INFINITY and hard < needed_files:
        raise SystemExit(
            f"{connections} agents need {needed_files} open files in each process; the hard limit here is {hard}: "
            f"raise it (ulimit -Hn {needed_files}, or LimitNOFILE= of the unit), or measure fewer with --agents"
        )
    resource.setrlimit(resource.RLIMIT_NOFILE, (needed_files, hard))


async def at_rest(coordinator: Coordinator, most_s: float) -> None:
    """Wait until the coordinator's CPU usage shows that it has processed everything, at most `most_s`."""
    deadline_s = time.monotonic() + most_s
    while time.monotonic() < deadline_s:
        start_cpu_s = coordinator.cpu_s()
        await asyncio.sleep(1)
        if coordinator.cpu_s() - start_cpu_s < AT_REST:
            return


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def _children(pid: int) -> Sequence[int]:
    child_pids = [
        int(n) for task in Path(f"/proc/{pid}/task").iterdir() for n in (task / "children").read_text().split()
    ]
    return [child for child in child_pids if Path(f"/proc/{child}").exists()]
