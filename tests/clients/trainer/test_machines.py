"""An agent's trainer and a real `murmur client ranks --agent`, both on this machine."""

import socket
import subprocess
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from murmur import __version__
from murmur.clients.machines import member
from murmur.clients.machines.roster import Roster
from murmur.clients.machines.secret import proof, read_secret, secret_of_agent
from murmur.clients.machines.wire import Challenge, Hello, Proof, Refusal, Welcome, Wire
from murmur.clients.trainer.trainer import Trainer, TrainerFailed
from murmur.engine.task.job import Cancelled
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Train

from ...hosts import task
from ...waiting import wait_until
from .jobs import ROWS, apart, make_job

HERE = "127.0.0.1"
SECRET = b"s" * 32


@contextmanager
def greeting(roster: Roster, version: str = __version__):
    """Connect as a machine, and yield the agent's messages."""
    with socket.create_connection((HERE, roster.port)) as connection:
        wire = Wire(connection)
        wire.send(Hello(version=version, gpus=0, nonce="n"))
        with closing(wire.messages()) as messages:
            first = next(messages)
            if isinstance(first, Challenge):
                wire.send(Proof(proof=proof(SECRET, "machine", "n", first.nonce)))
            yield messages if isinstance(first, Challenge) else iter([first])


def join_command(roster: Roster, folder: Path) -> list[str]:
    (folder / "secret").write_bytes(SECRET)
    options = ["--agent", f"{HERE}:{roster.port}", "--secret", str(folder / "secret")]
    return [sys.executable, "-m", "murmur", "client", "ranks", *options]


@pytest.mark.parametrize(
    ("named", "version", "remedy"),
    [("127.0.0.2", __version__, "add 127.0.0.1 to `machines`"), (HERE, "0.0.1", "install the same")],
)
def test_only_a_named_machine_with_the_same_release_joins(named, version, remedy, tmp_path):
    with (
        closing(Roster([named], 0, tmp_path, wait_s=0, secret=SECRET)) as roster,
        greeting(roster, version) as messages,
    ):
        (refusal,) = messages
        assert remedy in refusal.why
        with pytest.raises(OperatorError, match=f"{named} has not joined this agent: run `murmur client ranks --agent"):
            roster.wait_for_all(lambda: False)
        with pytest.raises(Cancelled):
            roster.wait_for_all(lambda: True)


def test_a_machines_new_connection_replaces_its_old_one_and_a_port_scan_does_not(tmp_path):
    with closing(Roster(["localhost"], 0, tmp_path, secret=SECRET)) as roster, greeting(roster) as first:
        assert next(first) == Welcome()
        (machine,) = roster.wait_for_all(lambda: False)
        with socket.create_connection((HERE, roster.port)) as scan:
            scan.sendall(b"GET / HTTP/1.0\n")
            assert scan.recv(100) == b""
        assert machine.is_connected

        with greeting(roster) as second:
            assert next(second) == Welcome()
            assert [type(message) for message in first] == [Refusal]


@pytest.mark.release
def test_the_group_equals_one_process_and_returns_after_each_loss(tmp_path):
    roster = Roster([HERE], 0, tmp_path, secret=SECRET)
    command = join_command(roster, tmp_path)
    machine = subprocess.Popen(command)
    job = make_job(tmp_path)

    def ranks() -> list[psutil.Process]:
        return [rank for server in psutil.Process(machine.pid).children() for rank in server.children()]

    try:
        with Trainer(ROWS, {}, processes=2, workdir=tmp_path, machines=roster) as trainer:
            assert trainer.run(job).examples == 63
            assert apart(job) <= 1e-6

            ranks()[0].kill()  # while it is idle
            wait_until(lambda: not ranks(), 30, "the end of its other rank")
            trainer.run(replace(job, id="two"))

            victims = ranks()[:1]
            endless = replace(job, id="three", train=Train(epochs=2000, batch_size=16))
            with pytest.raises(TrainerFailed) as caught:
                trainer.run(endless, lambda progress: victims and victims.pop().kill())
            assert caught.value.killed
            assert HERE not in caught.value.public
            trainer.run(replace(job, id="four"))
            assert apart(job) <= 1e-6

        roster.close()  # the agent restarts
        roster = Roster([HERE], roster.port, tmp_path, secret=SECRET)
        with (
            Trainer(ROWS, {"fault": "raises on rank 1"}, workdir=tmp_path, machines=roster) as trainer,
            pytest.raises(TrainerFailed, match=f"(?s)on {HERE}: .*the drawer of rank 1 is empty"),
        ):
            trainer.run(job)
        wait_until(lambda: not ranks(), 30, "the end of the ranks")
    finally:
        roster.close()
        machine.kill()
        machine.wait()


@pytest.mark.release
def test_a_stale_copy_of_the_data_is_refused_until_it_is_copied_again(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    there = tmp_path / "there"
    there.mkdir()
    (tmp_path / "rows.txt").write_text("1 2 3 1\n" * 8)
    (there / "rows.txt").write_text("1 2 3 0\n" * 8)
    reference = f"{task.__file__}:Line"
    job = make_job(tmp_path, reference)

    with closing(Roster([HERE], 0, tmp_path, secret=SECRET)) as roster:
        command = join_command(roster, tmp_path)
        machine = subprocess.Popen(command, cwd=there)
        try:
            with Trainer(reference, {"file": "rows.txt"}, workdir=tmp_path, machines=roster) as trainer:
                with pytest.raises(OperatorError, match=f"on {HERE}: .* different copies of rows.txt"):
                    trainer.run(job)
                (there / "rows.txt").write_text("1 2 3 1\n" * 8)
                assert trainer.run(job).examples == 8
        finally:
            machine.kill()
            machine.wait()


def join_in_background(port: int, secret: bytes, scratch) -> Future[bool]:
    def follow() -> bool:
        with socket.create_connection((HERE, port)) as connection:
            return member._follow(Wire(connection), scratch, secret)

    return ThreadPoolExecutor(1).submit(follow)


def test_a_machine_with_the_agents_secret_joins(tmp_path):
    with closing(Roster([HERE], 0, tmp_path, wait_s=30, secret=SECRET)) as roster:
        was_welcome = join_in_background(roster.port, SECRET, tmp_path)
        assert [machine.name for machine in roster.wait_for_all(lambda: False)] == [HERE]
    assert was_welcome.result(30)


def test_neither_side_accepts_another_secret(tmp_path):
    with closing(Roster([HERE], 0, tmp_path, wait_s=0, secret=SECRET)) as roster:
        with pytest.raises(OperatorError, match="doesn't have this machine's secret"):
            join_in_background(roster.port, b"t" * 32, tmp_path).result(30)
        with pytest.raises(OperatorError, match="has not joined"):
            roster.wait_for_all(lambda: False)


def test_an_agent_creates_its_secret_once_and_a_machine_needs_a_copy(tmp_path):
    with pytest.raises(OperatorError, match=r"copy machines\.secret from the agent's folder"):
        read_secret(tmp_path / "machines.secret")
    assert secret_of_agent(tmp_path) == secret_of_agent(tmp_path) == read_secret(tmp_path / "machines.secret")
    assert (tmp_path / "machines.secret").stat().st_mode & 0o077 == 0


def test_a_machine_cannot_send_the_agents_proof_back(tmp_path):
    with (
        closing(Roster([HERE], 0, tmp_path, secret=SECRET)) as roster,
        socket.create_connection((HERE, roster.port)) as connection,
    ):
        wire = Wire(connection)
        wire.send(Hello(version=__version__, gpus=0, nonce="n"))
        messages = wire.messages()
        wire.send(Proof(proof=next(messages).proof))
        assert [type(message) for message in messages] == [Refusal]


def test_a_machine_with_a_secret_starts_nothing_for_an_agent_that_skips_the_proof(tmp_path):
    with socket.create_server((HERE, 0)) as listener:
        outcome = join_in_background(listener.getsockname()[1], SECRET, tmp_path)
        with listener.accept()[0] as connection, pytest.raises(OperatorError, match="doesn't have this machine's"):
            Wire(connection).send(Welcome())
            outcome.result(30)
