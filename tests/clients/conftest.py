import threading
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from murmur.clients.agent.agent_state import AgentState
from murmur.clients.agent.conversation import Conversation
from murmur.clients.agent.coordinator_api import Link
from murmur.clients.agent.trainings import Trainings
from murmur.clients.identity import Identity
from murmur.clients.settings import Settings, parse_settings
from murmur.clients.trainer.trainer import WaitingScript
from murmur.engine.task.job import Cancelled, Job, JobProgress, Result
from murmur.protocol.errors import Unavailable
from murmur.protocol.tensors import DTYPES, read_layout, write_file

from .coordinator_double import CoordinatorDouble

NAMES = ("alpha", "beta", "delta", "gamma")


class FakeTrainer:
    """Writes real update files with numbers that depend only on the client. `hold` keeps a job running."""

    def __init__(self, *, error: Exception | None = None, change: Callable[[dict], None] = lambda arrays: None) -> None:
        self.error, self.change = error, change
        self.hold = threading.Event()
        self.hold.set()
        self.started = threading.Event()
        self.cancelled = threading.Event()
        self.closed = self.warmed = self.keeps = False
        self.jobs: list[Job] = []
        self.states: dict[tuple[str, int], str] = {}  # with which the last training of each run's round began
        self.names: dict | None = None
        self.omitted: dict | None = None
        self.report: JobProgress | None = None  # instead of counted steps
        self.code = ""
        self.most_at_once = self._now = self.freed = 0

    def run(self, job: Job, on_progress: Callable[[JobProgress], None]) -> Result:
        self.cancelled.clear()
        self._now += 1
        self.most_at_once = max(self.most_at_once, self._now)
        try:
            self.jobs.append(job)
            self.started.set()
            if self.names and job.kind == "train":
                on_progress(JobProgress(step=0, steps=0, loss=0.0, examples_per_s=0.0, names=self.names))
            if self.omitted:
                on_progress(JobProgress(step=0, steps=0, loss=0.0, examples_per_s=0.0, omitted=self.omitted))
            step = 0
            while not self.hold.wait(0.01):
                step += 1
                on_progress(self.report or JobProgress(step=step, steps=1000, loss=1.0, examples_per_s=1.0))
                if self.cancelled.is_set():
                    raise Cancelled("called off")
            if self.error is not None:
                raise self.error
            return replace(self._result(job), code=self.code)
        finally:
            self._now -= 1

    def _result(self, job: Job) -> Result:
        metrics = {"loss": (2.5, 10.0), "accuracy": (7.0, 10.0), "secret": (1.0, 1.0)}
        if job.kind == "inspect":
            return Result(update=None, examples=examples_of(job.client), steps=0, metrics={}, seconds=0.1)
        if job.kind == "evaluate":
            return Result(update=None, examples=10, steps=0, metrics=metrics, seconds=0.1)
        arrays = update_of(job.client, job.model)
        self.change(arrays)
        write_file(job.update, arrays, read_layout(job.model).update())
        metrics["train_loss"] = (3.0, 20.0)
        if self.keeps:
            state = job.own.read_text() if job.own else ""
            self.states[job.run, job.round] = state
            job.own_after.write_text(f"{state}{job.round}")
        return Result(update=job.update, examples=examples_of(job.client), steps=5, metrics=metrics, seconds=0.1)

    waiting_script: WaitingScript | None = None

    def free_memory(self) -> None:
        self.freed += 1

    def end_script(self) -> None:
        self.waiting_script = None

    def cancel(self) -> None:
        self.cancelled.set()

    def warm(self) -> None:
        self.warmed = True

    def close(self) -> None:
        self.closed = True
        self.cancelled.set()


def examples_of(client: str) -> int:
    return 100 * (NAMES.index(client) + 1)


def update_of(client: str, model: Path) -> dict[str, np.ndarray]:
    rng = np.random.default_rng(zlib.crc32(client.encode()))
    found = {}
    for t in read_layout(model).update().tensors:
        values = rng.normal(0, 0.1, t.shape) if t.dtype.startswith("F") else rng.integers(0, 9, t.shape)
        found[t.name] = np.asarray(values, DTYPES[t.dtype])
    return found


@pytest.fixture(scope="session")
def identities() -> dict[str, Identity]:
    return {name: Identity(Ed25519PrivateKey.generate()) for name in NAMES}


def converse(conversation: Conversation, trainings: Trainings, link: Link) -> None:
    """Do what an agent's threads do with one assignment."""
    conversation.run()
    with suppress(Unavailable):  # the test has "killed" this agent
        trainings.enforce_permission()
        trainings.ask_about_rounds(link)


class Party:
    """Clients in one process, each with its own site, connected to a `CoordinatorDouble`."""

    def __init__(self, folder: Path, identities: dict[str, Identity]) -> None:
        self.folder, self.identities = folder, identities
        self.sites: dict[str, AgentState] = {}
        self.trainings: dict[str, Trainings] = {}
        self.trainers = {name: FakeTrainer() for name in NAMES}
        self.policies: dict[str, dict] = {}
        self._started: list[tuple[CoordinatorDouble, str, threading.Thread]] = []

    def settings(self, name: str) -> Settings:
        values = {
            "name": name,
            "coordinator": "http://127.0.0.1:1",
            "policy": self.policies.get(name, {}),
            "tasks": {"digits": {"reference": "digits:Digits"}},
        }
        return parse_settings(values, self.folder / name)

    def site(self, name: str) -> AgentState:
        if name not in self.sites:
            self.sites[name] = AgentState(self.settings(name), self.identities[name])
            self.trainings[name] = Trainings(self.sites[name])
        return self.sites[name]

    def restart(self, name: str) -> None:
        """Lose what the client had only in memory."""
        if site := self.sites.pop(name, None):
            site.record.close()

    def conversation(self, coordinator: CoordinatorDouble, name: str, link: Link | None = None) -> Conversation:
        return Conversation(
            coordinator.assignments[name],
            site=self.site(name),
            trainings=self.trainings[name],
            link=link or coordinator.link(name),
            trainer=self.trainers[name],
        )

    def start(self, coordinator: CoordinatorDouble, *names: str) -> dict[str, threading.Thread]:
        """Start the conversations of these clients, or of all, in threads."""
        threads = {}
        for name in names or coordinator.assignments:
            threads[name] = threading.Thread(
                target=converse,
                args=(self.conversation(coordinator, name), self.trainings[name], coordinator.link(name)),
                daemon=True,
            )
            threads[name].start()
            self._started.append((coordinator, name, threads[name]))
        return threads

    def talk(self, coordinator: CoordinatorDouble, *names: str) -> None:
        """Run all conversations to their end."""
        for name, thread in self.start(coordinator, *names).items():
            thread.join(60)
            assert not thread.is_alive(), f"{name} still talks"

    def close(self) -> None:
        """End the conversations that are left, which would otherwise send heartbeats during later tests."""
        for coordinator, name, thread in self._started:
            if thread.is_alive():
                coordinator.end(name, "the test is over")
                thread.join(60)
                assert not thread.is_alive(), f"{name} still talks"
        for trainings in self.trainings.values():
            trainings.close()
        for site in self.sites.values():
            site.record.close()


@contextmanager
def patiently(act: Callable[[], None]) -> Iterator[None]:
    """Repeat an action during the block, because the first call may be too early."""
    done = threading.Event()

    def repeat() -> None:
        while not done.wait(0.2):
            act()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


@pytest.fixture
def party(tmp_path: Path, identities: dict[str, Identity]) -> Iterator[Party]:
    made = Party(tmp_path / "sites", identities)
    yield made
    made.close()
