"""Trainers behind a site's command. `tests/e2e/test_slurm.py` has a real scheduler."""

import subprocess
import sys
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest

from murmur.clients.checks.site_check import SiteUnderCheck, check, train
from murmur.clients.launcher.launcher import Launcher
from murmur.clients.settings import TaskEntry, parse_settings
from murmur.clients.trainer.trainer import Trainer
from murmur.engine.task.check_result import Report
from murmur.engine.task.job import Cancelled, Job
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.recipes.training import Train

from ...waiting import wait_until

ROWS = f"{Path(__file__).parents[2] / 'engine' / 'sample_tasks.py'}:Rows"
SITE = {"name": "a", "coordinator": "https://example.org"}


def shell(script: str) -> tuple[str, ...]:
    return ("sh", "-c", script, "launcher")


def is_running(pid: str) -> bool:
    status = Path("/proc", pid.strip(), "status")
    return status.exists() and "zombie" not in status.read_text()


@pytest.fixture
def job(tmp_path) -> Job:
    return Job(id="a", kind="train", model=tmp_path / "model", update=tmp_path / "update", train=Train(), mu=0.0,
               metrics=(), seed=0, round=1, client="a", run="run1")  # fmt: skip


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        (("no-such-launcher",), "the launcher can't be started"),
        (
            shell("echo banner; echo 'invalid partition' >&2; exit 1"),
            "ended before the trainer started.*invalid partition",
        ),
        (shell("exec sleep 60"), r"raise \[trainer\] queue_s"),
    ],
)
def test_a_launcher_that_fails_says_why(tmp_path, job, command, problem):
    launcher = Launcher(command=command, queue_s=0.5 if "sleep" in command[-2:][0] else 0)
    with Trainer(ROWS, {}, workdir=tmp_path, launcher=launcher) as trainer, pytest.raises(OperatorError, match=problem):
        trainer.run(job)


def test_a_queued_job_is_reported_and_can_be_cancelled(tmp_path, job):
    queued_runs, pid_file = [], tmp_path / "pid"

    @contextmanager
    def while_queued(run):
        queued_runs.append(run)
        wait_until(lambda: pid_file.exists() and pid_file.read_text(), 10, "the launcher")
        threading.Timer(0.1, trainer.cancel).start()
        yield

    launcher = Launcher(command=shell(f"sleep 60 & echo $! > {pid_file}; wait"), while_queued=while_queued)
    with Trainer(ROWS, {}, workdir=tmp_path, launcher=launcher) as trainer, pytest.raises(Cancelled):
        trainer.run(job)
    assert queued_runs == ["run1"]
    wait_until(lambda: not is_running(pid_file.read_text()), 5, "the end of the launcher's child")


@pytest.mark.slow
def test_a_queued_launcher_ends_with_a_killed_agent(tmp_path):
    pid_file = tmp_path / "pid"
    command = shell(f"echo $$ > {pid_file}; exec sleep 60")
    script = f"from murmur.clients.launcher.launcher import Launcher; Launcher(command={command}).start({{}})"
    with subprocess.Popen([sys.executable, "-c", script]) as agent:
        pid = wait_until(lambda: pid_file.exists() and pid_file.read_text(), 20, "the launcher")
        agent.kill()
    wait_until(lambda: not is_running(pid), 5, "the launcher's end")


def test_a_launcher_that_fails_in_the_checks_training_is_not_the_tasks_fault(tmp_path):
    settings = parse_settings(SITE | {"trainer": {"launcher": shell("exit 1")}}, tmp_path)
    recipe = parse_recipe({"name": "t", "task": "t"})
    report = Report(facts={"train_examples": 8, "test_examples": 8})
    train(SiteUnderCheck(entry=TaskEntry(reference=ROWS), recipe=recipe, settings=settings), report, tmp_path)
    assert [(finding.subject, finding.level) for finding in report.findings] == [("launcher", "red")]


def test_a_launcher_replaces_nodes(tmp_path):
    with pytest.raises(OperatorError, match="remove nodes"):
        parse_settings(SITE | {"nodes": 2, "trainer": {"launcher": ["srun"]}}, tmp_path)


@pytest.mark.release
def test_the_check_runs_behind_the_launcher(tmp_path, monkeypatch):
    monkeypatch.setattr("murmur.clients.checks.connection_check.check_connection", lambda *_: None)
    launcher = shell(f'echo started | tee -a {tmp_path}/starts; exec "$@"')
    settings = parse_settings(SITE | {"processes": 2, "trainer": {"launcher": launcher}}, tmp_path)
    recipe = parse_recipe({"name": "t", "task": "t", "metrics": ["loss"]})
    check(SiteUnderCheck(entry=TaskEntry(reference=ROWS), recipe=recipe, settings=settings), report := Report())

    said = {finding.subject: finding.said for finding in report.findings}
    assert report.ok and said["launcher"].startswith("sh started Murmur") and "in 2 processes" in said["training"]
    assert (tmp_path / "starts").read_text().split() == ["started"] * 2  # for the inspection and the training
