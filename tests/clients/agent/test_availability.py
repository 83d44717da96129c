"""An agent says why it is not working, and continues when it can."""

import hashlib
from contextlib import ExitStack
from dataclasses import replace
from unittest.mock import Mock

import pytest

from murmur.clients.agent import agent as agent_module
from murmur.clients.agent import agent_state, availability, training
from murmur.clients.agent.model_cache import MAX_CACHED_MODELS, ModelCache
from murmur.clients.agent.turns import Turns
from murmur.clients.site.record import Record
from murmur.clients.site.stop_switch import Switch
from murmur.clients.site.terms import terms_of
from murmur.clients.trainer.trainer import Trainer, TrainerFailed, WaitingScript
from murmur.engine.model.files import initial_model
from murmur.engine.task.task import load_task
from murmur.protocol.algorithms import CustomAlgorithm, SentTensor
from murmur.protocol.availability import Availability, OpenRuns, Wait
from murmur.protocol.encoding import b64
from murmur.protocol.errors import ContractViolated, OperatorError
from murmur.protocol.messages import OpenRound
from murmur.protocol.recipes.training import Train
from murmur.protocol.tensors import read_layout

from .. import coordinator_double
from ..coordinator_double import CoordinatorDouble
from ..running import Running, until
from ..scripted import A

pytestmark = pytest.mark.slow

IN_TURN = OpenRound(round=2, attempt=1, uses_turn=True)


@pytest.fixture
def site(tmp_path, monkeypatch, request):
    """One agent with a plain assignment, its trainer, and a coordinator that takes reports."""
    for module, name in ((agent_module, "SWITCH_S"), (availability, "ASK_S"), (training, "RETRY_S")):
        monkeypatch.setattr(module, name, 0.02)
    running = Running(tmp_path, ("alpha",), {"require_secure": False} | getattr(request, "param", {}))
    coordinator = CoordinatorDouble(tmp_path / "coordinator", running.identities, masked=False)
    coordinator.open_runs = OpenRuns()
    yield running, running.trainers["alpha"], coordinator
    running.stop()


def test_training_pauses_outside_the_hours_and_frees_the_gpu(site, monkeypatch):
    running, trainer, coordinator = site
    trainer.hold.clear()
    running.start(coordinator)
    assert trainer.started.wait(60) and not trainer.freed
    monkeypatch.setattr(availability, "next_start", lambda *_: "Mon 18:00 CET")
    until(lambda: coordinator.reports[-1].site == Wait(code="hours", detail="Mon 18:00 CET"), "the report")
    until(lambda: trainer.freed > 2 and not trainer._now, "the pause")
    assert len(trainer.jobs) == 1
    trainer.hold.set()
    monkeypatch.setattr(availability, "next_start", lambda *_: "")
    until(coordinator.counted, "the update")
    assert trainer.jobs[0] == trainer.jobs[1] and trainer.jobs[1].checkpoint
    monkeypatch.setattr(agent_module, "IDLE_S", 0.0)
    freed = trainer.freed
    until(lambda: trainer.freed > freed + 1, "the idle trainer")


def test_an_idle_script_stays_until_its_run_or_the_sites_hours_end(site, monkeypatch):
    running, trainer, coordinator = site
    monkeypatch.setattr(agent_module, "IDLE_S", 0.0)
    monkeypatch.setattr(agent_module, "ASK_S", 0.0)
    asked, answers = [], {"run1": IN_TURN, "run2": IN_TURN}
    monkeypatch.setattr(agent_state, "ask_open_round", lambda _, run: asked.append(run) or answers[run])
    trainer.waiting_script = WaitingScript("run1", 0)
    running.start(coordinator)
    until(lambda: coordinator.counted() and len(asked) > 2 and trainer.freed > 2, "an idle trainer")
    assert trainer.waiting_script

    answers["run1"] = OpenRound()
    until(lambda: trainer.waiting_script is None, "the end of the run")
    trainer.waiting_script = WaitingScript("run2", 0)
    monkeypatch.setattr(availability, "next_start", lambda *_: "Mon 18:00 CET")
    until(lambda: trainer.waiting_script is None, "the end of the hours")


def test_a_job_says_whose_memory_it_waits_for_and_starts_when_that_run_is_paused(site, monkeypatch):
    running, trainer, coordinator = site
    monkeypatch.setattr(agent_module, "ASK_S", 0.0)
    answers = {"large": IN_TURN}
    monkeypatch.setattr(agent_state, "ask_open_round", lambda _, run: answers[run])
    trainer.waiting_script = WaitingScript("large", 1 << 60)
    running.start(coordinator)
    expected = {"run1": Wait.memory_held("large")}
    until(lambda: coordinator.reports and coordinator.reports[-1].runs == expected, "the report")
    assert not trainer.jobs

    answers["large"] = OpenRound(round=2, attempt=1)
    until(lambda: coordinator.counted() and not coordinator.reports[-1].runs, "the update")
    assert trainer.waiting_script is None


GATED = """
import time
from pathlib import Path

import torch


class Task:
    def __init__(self, folder):
        self.folder = Path(folder)

    def model(self):
        return torch.nn.Sequential(torch.nn.Dropout(0.5), torch.nn.Linear(4, 1))

    def data(self, split):
        x = torch.arange(800.0).reshape(200, 4).sin()
        return torch.utils.data.TensorDataset(x, x[:, :1]) if split == "train" else None

    def loss(self, output, target):
        with (self.folder / "batches").open("a") as batches:
            batches.write(".")
        while (self.folder / "batches").stat().st_size == 70 and not (self.folder / "go").exists():
            time.sleep(0.01)
        return (output - target).square().sum()
"""


@pytest.mark.release
def test_a_real_training_pauses_outside_the_hours_and_continues_to_the_same_update(tmp_path, monkeypatch):
    (tmp_path / "gated.py").write_text(GATED)
    (batches := tmp_path / "batches").touch()
    reference, options = f"{tmp_path / 'gated.py'}:Task", {"folder": str(tmp_path)}
    initial_model(load_task(reference, options), 0, tmp_path / "model")
    monkeypatch.setattr(coordinator_double, "MODEL", read_layout(tmp_path / "model"))
    monkeypatch.setattr(agent_module, "SWITCH_S", 0.02)
    running = Running(tmp_path, ("alpha",), {"require_secure": False})
    running.homes["alpha"] = running.homes["alpha"].model_copy(update={"checkpoint_s": 1e-9})
    train = Train(batch_size=2, lr=0.1, optimizer="AdamW")  # 100 steps
    coordinator = CoordinatorDouble(tmp_path / "coordinator", running.identities, masked=False, train=train)
    coordinator.open_runs = OpenRuns()
    with Trainer(reference, options, processes=1, workdir=tmp_path) as trainer, ExitStack() as stack:
        running.trainers["alpha"] = spy = Mock(wraps=trainer)
        stack.callback(running.stop)
        running.start(coordinator)
        until(lambda: batches.stat().st_size == 70, "the middle of the training", 120)
        monkeypatch.setattr(availability, "next_start", lambda *_: "Mon 18:00 CET")
        until(lambda: spy.cancel.call_count > 1, "the end of the hours")
        (tmp_path / "go").touch()
        ((paused, _),) = running.agents["alpha"]._conversations.values()
        until(lambda: paused._training._running_trainer is None, "the pause", 120)
        before = batches.stat().st_size
        assert not coordinator.counted()
        monkeypatch.setattr(availability, "next_start", lambda *_: "")
        until(coordinator.counted, "the update", 120)
        assert 0 < batches.stat().st_size - before < 100  # it did not start again
        job = spy.run.call_args.args[0]
        trainer.run(replace(job, model=coordinator.model_file, update=tmp_path / "straight", checkpoint=None))
    assert coordinator.parts["alpha"].received == (tmp_path / "straight").read_bytes()


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (TrainerFailed(0, "FileNotFoundError", "/patients/smith.csv", public="FileNotFoundError"), "file"),
        (OperatorError("/patients/smith.csv", cause="PermissionError", public="making the task failed"), "file"),
        (ContractViolated("smith", public="age: empty"), "data"),
    ],
)
def test_a_job_waits_until_its_data_is_fixed(site, error, code):
    running, trainer, coordinator = site
    trainer.error = error
    running.start(coordinator)
    until(lambda: coordinator.reports and coordinator.reports[-1].runs, "the report")
    assert coordinator.reports[-1].runs["run1"].code == code and "smith" not in str(coordinator.reports)
    trainer.error = None
    until(lambda: coordinator.counted() and coordinator.reports[-1] == Availability(), "the update")
    assert coordinator.parts["alpha"].failure is None


@pytest.mark.parametrize("code", ["stopped", "shut_down"])
def test_a_site_says_that_it_leaves_before_it_gives_up_its_work(site, code):
    running, trainer, coordinator = site
    trainer.hold.clear()
    running.start(coordinator)
    assert trainer.started.wait(60)
    Switch(running.homes["alpha"].directory).stop("ada") if code == "stopped" else running.stop()
    until(lambda: coordinator.parts["alpha"].failure, "the failure")
    paths = [request.rpartition("/")[2] for request in coordinator.requests]
    reports_before = paths[: paths.index("failure")].count("availability")
    assert coordinator.reports[reports_before - 1].site == Wait(code=code)


@pytest.mark.parametrize("site", [{"ask": True}], indirect=True)
def test_requests_arrive_without_a_round_and_disappear_with_their_run(site):
    running, _, coordinator = site
    coordinator.assignments = {}
    coordinator.open_runs = OpenRuns(runs=("r",), requests=(A,))
    running.start(coordinator)
    until(lambda: coordinator.reports and coordinator.reports[-1].decisions == {"r": "waiting"}, "the request")
    record = running.agents["alpha"]._site.record
    assert any(m.said == {"decisions": {"r": "waiting"}} for m in record.outgoing.sent())
    coordinator.open_runs = OpenRuns()
    until(lambda: not record.consents(), "the end")


def test_an_approval_covers_neither_more_rounds_nor_another_question(tmp_path):
    record, ten = Record(tmp_path / "record"), A.model_copy(update={"rounds": 10})
    record.request(ten)
    record.decide("r", "approved")
    assert record.request(ten) == "approved"
    assert record.request(A.model_copy(update={"rounds": 20, "id": "r.11.2.alpha"})) == "waiting"
    assert [consent.state for consent in record.consents()] == ["approved", "waiting"]
    record.close()
    question = CustomAlgorithm(name="study.regression", sha256="0" * 64, options={"formula": "a ~ b"})
    changes = ({}, {"sends": (SentTensor(name="sum", shape=(2,), most=1),)}, {"options": {"formula": "a ~ c"}})
    first, later, other = (terms_of(A.model_copy(update={"custom": question.model_copy(update=c)})) for c in changes)
    assert first == later != other


def test_runs_take_turns_and_a_study_does_not_wait_for_them():
    turns = Turns({"s"})
    jobs = {run: ExitStack() for run in "abcs"}
    first = {
        run: stack.enter_context(turns.queued(A.model_copy(update={"run": run, "task": run})))
        for run, stack in jobs.items()
    }
    assert first["a"]() and first["s"]() and turns.waiting_runs() == {"b", "c"}
    jobs["a"].close()
    with turns.queued(A.model_copy(update={"run": "a"})):
        assert first["b"]() and turns.waiting_runs() == {"c", "a"}


def test_the_models_of_waiting_jobs_stay(tmp_path):
    cache, paths = ModelCache(tmp_path), []
    with ExitStack() as waiting:
        for data in (bytes([n]) for n in range(MAX_CACHED_MODELS + 2)):
            a = A.model_copy(update={"run": f"run{data[0]}", "model": hashlib.sha256(data).hexdigest()})
            waiting.enter_context(cache.holding(a))
            cache.keep(a, b64(data))
            paths.append(cache.fetch(a, link=None))
        assert all(path.exists() for path in paths)
    cache.fetch(a, link=None)
    assert len([*tmp_path.iterdir()]) == MAX_CACHED_MODELS
