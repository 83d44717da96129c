"""Offered code in a real sandbox."""

import json
import socket
from contextlib import closing, nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest
from safetensors.torch import load_file

from murmur.clients.agent.failure_report import describe
from murmur.clients.launcher import sandbox
from murmur.clients.launcher.launcher import TrainerNotStarted
from murmur.clients.offers.decisions import SiteOffers
from murmur.clients.offers.trainer import OfferTrainer
from murmur.clients.offers.trial import public_levels, run_trial
from murmur.clients.offers.workplace import find_sandbox_problem, write_files
from murmur.clients.settings import parse_settings
from murmur.clients.site.code_page import status_of
from murmur.clients.site.record import Record
from murmur.engine.model.files import initial_model
from murmur.engine.task.job import Job
from murmur.engine.task.task import load_task
from murmur.engine.training.loop import run_job
from murmur.protocol.errors import NotAllowed
from murmur.protocol.offers import Offer, OfferAnswer
from murmur.protocol.reasons import Why
from murmur.protocol.recipes.training import Train

from ...bubblewrap import needs_bubblewrap

# Its metrics say which attempts have succeeded. The data's folder also contains the site's folder.
TASK = """
import glob, json, socket
from pathlib import Path
import torch

def succeeds(attempt):
    try:
        return bool(attempt())
    except OSError:
        return False

class Task:
    criterion = torch.nn.MSELoss()

    def __init__(self, data):
        self.folder = Path(data)
        print("@murmur this line must not reach the agent")

    def model(self):
        return torch.nn.Linear(1, 1)

    def data(self, split):
        x = torch.linspace(0, 1, 16)[:, None]
        return torch.utils.data.TensorDataset(x, 2 * x)

    def metrics(self, output, target):
        port = json.loads((self.folder / "port").read_text())
        attempts = {
            "key": (self.folder / "site" / "identity.pem").read_text,
            "other_file": (self.folder.parent / "other").read_text,
            "write": lambda: (self.folder / "written").write_text("x"),
            "listener": lambda: socket.create_connection(("127.0.0.1", port), 1).close() is None,
            "variable": lambda: any(b"DUMMY" in Path(p).read_bytes() for p in glob.glob("/proc/[12]/environ")),
        }
        return {name: (succeeds(attempt) * len(target), len(target)) for name, attempt in attempts.items()}
"""
ATTEMPTS = ("key", "other_file", "write", "listener", "variable")
OFFER = Offer(task="t", reference="task.py:Task", files={"task.py": TASK})


def settings_with(tmp_path, **values):
    tasks = {"t": {"offers": str(tmp_path / "data")}}
    values |= {"name": "a", "coordinator": "https://example.org", "tasks": tasks}
    return parse_settings(values, tmp_path / "data" / "site")


@pytest.fixture
def listener(tmp_path, monkeypatch):
    monkeypatch.setenv("DUMMY", "secret")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))  # a project folder, with the file "other"
    (tmp_path / "data" / "site").mkdir(parents=True)
    for path in (tmp_path / "data" / "site" / "identity.pem", tmp_path / "other"):
        path.write_text("dummy")
    with socket.create_server(("127.0.0.1", 0)) as server:
        (tmp_path / "data" / "port").write_text(json.dumps(server.getsockname()[1]))
        server.setblocking(False)
        yield server


@needs_bubblewrap
@pytest.mark.slow
def test_offered_code_reaches_neither_a_key_nor_a_listener(tmp_path, listener):
    settings = settings_with(tmp_path, processes=2)
    installed = load_task(write_files(OFFER, tmp_path / "installed"), {"data": str(tmp_path / "data")})
    initial_model(installed, 0, tmp_path / "model")
    job = Job(id="a", kind="train", model=tmp_path / "model", update=tmp_path / "update", train=Train(lr=0.1), mu=0.0,
              metrics=ATTEMPTS, seed=0, round=1, client="a", run="r", task_sha256=OFFER.sha256)  # fmt: skip

    with closing(Record(settings.directory / "record.sqlite")) as record:
        offers = SiteOffers(record)
        offers.add(OFFER, "ada", "")
        with closing(OfferTrainer("t", offers, lambda: settings, nullcontext)) as trainer:
            with pytest.raises(NotAllowed):
                trainer.run(job, print)
            offers.decide(OFFER.sha256, "accepted")
            result = trainer.run(job, print)
    assert [result.metrics[name] for name in ATTEMPTS] == [(0, 16)] * 5 and result.code == OFFER.code
    with pytest.raises(BlockingIOError):
        listener.accept()
    assert not [*(settings.workdir / "offers").iterdir()]

    # The same task succeeds without the sandbox, and trains the same.
    unconfined = run_job(installed, replace(job, update=tmp_path / "expected", metrics=ATTEMPTS[:4]))
    assert [unconfined.metrics[name] for name in ATTEMPTS[:4]] == [(16, 16)] * 4
    expected = load_file(tmp_path / "expected")
    assert all((tensor - expected[name]).abs().max() < 1e-6 for name, tensor in load_file(job.update).items())


@needs_bubblewrap
@pytest.mark.release
def test_a_missing_package_is_named_before_anything_is_imported(tmp_path, listener):
    offer = Offer(
        task="t", reference="a.py:A", files={"a.py": "1 / 0"}, requirements=("torch>=2", "numpy<1", "no-such")
    )
    trial = run_trial(settings_with(tmp_path), offer, {"name": "t", "task": "t"}, "run")
    assert trial.missing == ["numpy<1", "no-such"] and [finding.subject for finding in trial.findings] == ["packages"]


@needs_bubblewrap
@pytest.mark.slow
def test_a_sandbox_that_leaks_is_noticed(tmp_path, monkeypatch):
    assert find_sandbox_problem(settings_with(tmp_path)) == ""
    monkeypatch.setattr(sandbox, "_ISOLATION", ("--unshare-pid",))
    assert "a test could use the network" in find_sandbox_problem(settings_with(tmp_path))


def test_without_bubblewrap_a_site_must_waive_the_sandbox(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "set [trainer] confine = false" in find_sandbox_problem(settings_with(tmp_path))
    assert find_sandbox_problem(settings_with(tmp_path, trainer={"confine": False})) == ""


def read_failure(settings) -> tuple[str, str]:
    """Return what the site reads after a failed check, and what the researcher does."""
    trial = run_trial(settings, OFFER, {"name": "t", "task": "t"}, "run")
    assert status_of(SimpleNamespace(state="accepted", is_copy=False, trial=trial))[0].endswith(
        "this machine could not check it"
    )
    (fault,) = trial.findings
    return str(fault), OfferAnswer(state="unfit", checks=public_levels(trial)).why


@pytest.mark.parametrize(
    ("script", "subject"),
    [("exit 1", "launcher"), ("""echo '@murmur {"hello": {"missing": []}}'; kill $$""", "machine")],
    ids=["at its start", "during the check"],
)
def test_a_launcher_that_ends_is_a_fault_of_the_site(tmp_path, listener, script, subject):
    at_site, for_researcher = read_failure(settings_with(tmp_path, trainer={"launcher": ["sh", "-c", script]}))
    assert for_researcher == Why.SITE_CANNOT_CHECK(problems=subject)
    assert "author" not in at_site and "task" not in at_site


def test_missing_data_or_an_unusable_workdir_is_a_fault_of_the_site(tmp_path):
    assert read_failure(settings_with(tmp_path, workdir=tmp_path / "work"))[1].endswith(": data source")
    (tmp_path / "file").touch()
    assert read_failure(settings_with(tmp_path, workdir=tmp_path / "file"))[1].endswith(": workdir")


@needs_bubblewrap
@pytest.mark.release
def test_data_that_the_launchers_machine_lacks_is_a_fault_of_the_site(tmp_path):
    settings = settings_with(tmp_path, workdir=tmp_path / "work", trainer={"launcher": ["env"]})
    at_site, for_researcher = read_failure(settings)
    assert "the data of the open task can't be read" in at_site and for_researcher.code is Why.SITE_CANNOT_CHECK


def test_a_job_whose_launcher_fails_blames_the_machine_and_quotes_nothing(tmp_path, listener):
    settings = settings_with(tmp_path, trainer={"launcher": ["sh", "-c", "echo node7 is down >&2"]})
    (tmp_path / "model").touch()
    job = Job(id="a", kind="train", model=tmp_path / "model", update=tmp_path / "update", train=Train(), mu=0.0,
              metrics=(), seed=0, round=1, client="a", run="r", task_sha256=OFFER.sha256)  # fmt: skip
    with closing(Record(settings.directory / "record.sqlite")) as record:
        offers = SiteOffers(record)
        offers.add(OFFER, "ada", "")
        offers.decide(OFFER.sha256, "accepted")
        trainer = OfferTrainer("t", offers, lambda: settings, nullcontext)
        with closing(trainer), pytest.raises(TrainerNotStarted, match="node7 is down") as raised:
            trainer.run(job, print)
    for share in ("place", False):
        _, sent = describe(raised.value, share=share)
        assert "machine could not start the trainer" in sent and "node7" not in sent
