"""The fork server: exit codes, output, sharing, and its own end."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from murmur.clients.trainer import processes
from murmur.engine.machine.fork_server import ForkServer

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def server() -> Iterator[ForkServer]:
    with closing(ForkServer.start()) as started:
        yield started


@pytest.fixture(autouse=True)
def importable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(Path(__file__).parents[3])  # new processes import `_run` from this module


def run(code: str) -> partial:
    return partial(_run, code)


def _run(code: str, link) -> None:
    exec(code, {"os": os, "sys": sys, "link": link})


@pytest.mark.parametrize(
    ("code", "exit_code"), [("pass", 0), ("1 / 0", 1), ("os._exit(7)", 7), ("os.kill(os.getpid(), 15)", -15)]
)
def test_the_requester_learns_how_a_process_ended(server: ForkServer, code: str, exit_code: int):
    with closing(server.fork(run(code))) as process:
        assert process.wait(60) == exit_code


def test_a_process_has_torch_and_the_folder_and_output_of_its_requester(server, tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with (tmp_path / "log").open("w") as log:
        process = server.fork(run("print('torch' in sys.modules, os.getcwd())"), stdout=log.fileno())
    with closing(process):
        assert process.wait(60) == 0
    assert (tmp_path / "log").read_text() == f"True {tmp_path}\n"


def test_another_process_forks_from_the_same_server(server: ForkServer):
    report_parent = "link.send(os.getppid())"
    script = (
        f"import sys; sys.path[:] = {sys.path!r}; from {__name__} import ForkServer, run;"
        f"print(ForkServer.inherited({server.fileno()}).fork(run({report_parent!r})).link.recv())"
    )
    other = subprocess.check_output([sys.executable, "-c", script], pass_fds=[server.fileno()], timeout=60)
    with closing(server.fork(run(report_parent))) as process:
        assert process.link.recv() == int(other)


def test_a_server_that_has_died_is_replaced():
    with closing(processes._fork(run("link.send(os.getppid()); link.recv()"), log_file=None)) as first:
        dead_server = first.link.recv()
        os.kill(dead_server, signal.SIGKILL)
        assert first.wait(60) == 255
    with closing(processes._fork(run("link.send(os.getppid())"), log_file=None)) as second:
        assert second.link.recv() != dead_server
