"""A real coordinator and real agents in threads of this process, which can be backed up, restored and reinstalled.

Only the trainers are stand-ins. Updates depend on the site and the learning rate, and local states list their rounds.
"""

import shutil
import socket
import threading
from collections.abc import Callable
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import uvicorn
from sqlalchemy import select

from murmur.clients.agent.agent import Agent
from murmur.clients.agent.coordinator_api import Link
from murmur.clients.agent.enrolment import enrol
from murmur.clients.identity import load_identity
from murmur.clients.settings import SitePolicy, TaskEntry, load_settings
from murmur.clients.site.privacy_ledger import FILE as LEDGER
from murmur.clients.site.privacy_ledger import SiteLedger
from murmur.clients.site.record import FILE as RECORD
from murmur.clients.site.record import Record
from murmur.coordinator import backup
from murmur.coordinator.app import create_app
from murmur.coordinator.service.service import Service
from murmur.coordinator.settings import Settings
from murmur.coordinator.store.tables import site_memory
from murmur.engine.task.job import Job, Result
from murmur.protocol.tensors import map_file, read_layout, write_file
from murmur.protocol.views import RunView
from tests.recipes import fedavg_recipe

from ..clients.conftest import FakeTrainer, examples_of, update_of
from ..command import murmur
from ..coordinator.harness import MODEL, Inline
from ..waiting import wait_until

PATIENCE_S = 120
PLAIN = {"secure": {"on": False}}
CENTRAL = {
    "dp": {"mode": "central", "noise_multiplier": 2.0},
    "cohort": {"size": 3},
    "strategy": {"weighting": "uniform"},
}
LOCAL = {"dp": {"mode": "local", "noise_multiplier": 2.0}, "train": {"steps": 5, "batch_size": 10}}


class InlineWorker(Inline):
    """Replaces the aggregation worker, whose process would import torch at each start."""

    def __init__(self, blobs: Any, *_: Any, **__: Any) -> None:
        super().__init__(blobs)

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *_: None


class Trainer(FakeTrainer):
    """Adds the learning rate to each weight's update, so that experiments from one model part ways."""

    def _result(self, job: Job) -> Result:
        self.change = lambda arrays: np.add(arrays["w"], job.train.lr, out=arrays["w"])
        return super()._result(job)


class Consortium:
    """Each run needs three sites and has a single attempt, so that any failure shows."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.data = folder / "data"
        self.trainers: dict[str, FakeTrainer] = {}
        self.agents: dict[str, tuple[Agent, threading.Thread]] = {}
        self._numbers = count()
        self._port = 0
        self.serve()

    def close(self) -> None:
        for name in list(self.agents):
            self.leave(name)
        self.shut_down()

    # The coordinator

    def serve(self, **settings: Any) -> None:
        listening = socket.create_server(("127.0.0.1", self._port))
        self._port = listening.getsockname()[1]
        app = create_app(Settings(data=self.data, insecure_http=True, port=self._port).model_copy(update=settings))
        self.parts = app.state.parts
        self.service: Service = self.parts.service
        self.service.address = ("127.0.0.1", self._port, None)
        self._server = uvicorn.Server(uvicorn.Config(app, log_config=None, ws="none"))
        self._thread = threading.Thread(target=self._server.run, args=([listening],))
        self._thread.start()
        until(lambda: self._server.started, "the coordinator")

    def shut_down(self) -> None:
        self._server.should_exit = True
        self.parts.hub.stop()
        self._thread.join()

    def back_up(self) -> Path:
        to = self._new_folder()
        backup.backup(Settings(data=self.data), to)
        return to

    def restore(self, source: Path, *, by_hand: bool = False) -> str:
        """Replace the coordinator by a restored one, and return what the command printed."""
        self.shut_down()
        self.data = self._new_folder()
        printed = ""
        if by_hand:  # like a snapshot of its machine
            shutil.copytree(source, self.data)
        else:
            done = murmur("coordinator", "restore", source, "--data", self.data)
            assert done.code == 0, done.err
            printed = done.out
        self.serve()
        return printed

    def all_have_reported(self) -> bool:
        with self.parts.store.db.read() as connection:
            return not connection.execute(select(site_memory).where(site_memory.c.awaited)).first()

    # Sites

    def enroll(self, name: str, *, new_key: bool = False, **policy: Any) -> None:
        invitation = self.service.invite(name, "admin").join
        assert invitation
        tasks = {"t": TaskEntry(reference="digits:Digits")}
        enrol(
            invitation,
            self.folder / name,
            name=name,
            tasks=tasks,
            policy=SitePolicy(require_secure=False, **policy),
            new_key=new_key,
        )
        self.service.approve(name, "admin")
        self.join(name)

    def join(self, name: str) -> None:
        """Start a site's agent, and wait until it has compared its memory with the coordinator's."""
        settings = load_settings(self.folder / name)
        identity = load_identity(settings.key_file)
        link = Link(settings.coordinator, name=name, identity=identity, **self.link_options(name))
        trainer = self.trainers.setdefault(name, Trainer())
        trainer.keeps = True
        agent = Agent(settings, link=link, make_trainer=lambda *_: trainer)
        thread = threading.Thread(target=agent.run)
        self.agents[name] = agent, thread
        thread.start()
        until(lambda: agent._catching_up._told_at >= 0 or self._has_stopped(agent), f"the comparison of {name}")

    def link_options(self, name: str) -> dict[str, Any]:
        return {"draw": lambda: 0.1}

    def _has_stopped(self, agent: Agent) -> bool:
        return agent._catching_up._learned_at >= 0 and agent._site.switch.stopped() is not None

    def leave(self, name: str) -> None:
        agent, thread = self.agents.pop(name)
        agent.stop()
        thread.join()
        self.parts.conversation.cloned.__init__(self.parts.store.db.clock)  # its next process is no clone

    def command(self, name: str, *words: str | Path) -> str:
        done = murmur("client", *words, "--dir", self.folder / name)
        assert done.code == 0, done.err
        return done.out + done.err

    def back_up_site(self, name: str) -> Path:
        to = self._new_folder()
        self.command(name, "backup", to)
        return to

    def restore_site(self, name: str, source: Path) -> None:
        self.leave(name)
        shutil.rmtree(self.folder / name)
        self.command(name, "restore", source)
        self.join(name)

    def reinstall(self, name: str, **policy: Any) -> None:
        self.leave(name)
        shutil.rmtree(self.folder / name)
        self.service.revoke(name, "admin")
        self.enroll(name, **policy)

    def fingerprint(self, name: str) -> str:
        return load_identity(self.folder / name / "identity.pem").fingerprint

    def ledger(self, name: str) -> SiteLedger:
        return SiteLedger(self.folder / name / LEDGER)

    def decisions(self, name: str) -> dict[str, str]:
        with closing(Record(self.folder / name / RECORD)) as record:
            return {consent.run: consent.state for consent in record.consents()}

    def state_of(self, name: str, run: str, round_n: int) -> str:
        return (self.folder / name / "work" / "own" / f"{run}.{round_n}.safetensors").read_text()

    # Runs

    def start(self, *, first_value: int | None = None, **settings: Any) -> str:
        """Start a run from a model that has one value everywhere; by default, a value that no other run has."""
        number = next(self._numbers) if first_value is None else first_value
        with self.parts.blobs.new() as path:
            write_file(path, {t.name: np.full(t.shape, number, np.float32) for t in MODEL.tensors}, MODEL)
            sha256 = self.parts.blobs.adopt(path)
        cohort = {"min": 3, "attempts": 1, "patience_s": PATIENCE_S} | settings.pop("cohort", {})
        recipe = fedavg_recipe({"name": "t", "task": "t", "metrics": ["loss"], "cohort": cohort} | settings)
        return self.service.start_run(recipe, sha256, by="admin")

    def view(self, run: str) -> RunView:
        return self.service.run(run, rounds=0).run

    def waits(self, run: str) -> dict[str, Any]:
        return {wait.client: wait.why.code for wait in self.service.run(run, rounds=0).waits}

    def finish(self, run: str, rounds: int | None = None) -> RunView:
        """Resume a run if necessary, perhaps with more rounds, and wait until it and its sites are done."""
        if rounds or self.view(run).state == "paused":
            self.service.resume_run(run, "admin", rounds)
        until(lambda: self.view(run).over, f"the end of {run}")
        until(lambda: not any(agent._conversations for agent, _ in self.agents.values()), "idle agents")
        return self.view(run)

    def cohorts(self, run: str) -> list[tuple[str, ...]]:
        return [tuple(version.who) for version in self.service.versions(run)[-2::-1]]

    def error_of_model(self, run: str) -> float:
        """Return how far the run's model is from that of a plain loop over the same cohorts."""
        newest, *_, first = (self.parts.blobs.path(version.sha256) for version in self.service.versions(run))
        expected = map_file(first, read_layout(first))["w"].astype(np.float64)
        lr = self.view(run).recipe.train.lr
        for cohort in self.cohorts(run):
            updates = [update_of(name, first)["w"] + lr for name in cohort]
            expected += np.average(updates, axis=0, weights=[examples_of(name) for name in cohort])
        return float(np.abs(map_file(newest, read_layout(newest))["w"] - expected).max())

    def _new_folder(self) -> Path:
        return self.folder / f"folder{next(self._numbers)}"


def until(condition: Callable[[], object], what: str) -> None:
    wait_until(condition, 60, what, every_s=0.02)
