"""A consortium whose rounds take hours on a simulated clock, and whose connections can be cut.

Agents, coordinator, HTTP and masks are real. The trainers are stand-ins, and so are the heartbeats during a jump.
"""

import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest
from sqlalchemy import func, select, update

from murmur.clients.agent import agent, conversation, coordinator_api
from murmur.coordinator import app
from murmur.coordinator.api import agents as agents_api
from murmur.coordinator.core.conductor import Conductor
from murmur.coordinator.core.deliveries import _deliveries
from murmur.coordinator.core.rounds import State
from murmur.coordinator.serve import _grant_operator_access
from murmur.coordinator.settings import Settings
from murmur.coordinator.store import tables
from murmur.coordinator.store.attempts import Attempt, Outcome
from murmur.engine.task.job import Cancelled, Job, JobProgress, Result
from murmur.privacy import scaled
from murmur.protocol.messages import Kind
from murmur.protocol.tensors import map_file, read_layout, write_file

from ..clients.conftest import FakeTrainer
from ..waiting import wait_until
from .consortium import Consortium, InlineWorker, until

MINUTE = 60.0
HOUR = 3600.0
EXAMPLES = {"boston": 100, "lyon": 200, "oslo": 300, "perth": 400, "quito": 500}
BURST_ROUND = 4  # its updates outgrow the scales of 16 bits


def update_of(name: str, weights: np.ndarray, round_n: int) -> np.ndarray:
    rate = 0.3 if round_n == BURST_ROUND else 0.003
    return rate * (EXAMPLES[name] / 100 + np.cos(weights))


class SlowTrainer(FakeTrainer):
    """Trains until the simulated clock has reached `due`, and counts how often it has begun each round."""

    def __init__(self, clock: Callable[[], float]) -> None:
        super().__init__()
        self.clock = clock
        self.round_s = 2 * HOUR
        self.due: float | None = None
        self.starts = Counter[tuple[str, int]]()
        self.is_dying = False

    def run(self, job: Job, on_progress: Callable[[JobProgress], None]) -> Result:
        if job.kind != "train":
            return Result(update=None, examples=EXAMPLES[job.client], steps=0, metrics={"loss": (1, 9)}, seconds=0.1)

        self.cancelled.clear()
        self.starts[job.run, job.round] += 1
        self.due = self.clock() + self.round_s
        try:
            while self.clock() < self.due:
                if self.cancelled.wait(0.02):
                    self.starts[job.run, job.round] -= self.is_dying
                    raise Cancelled("called off")
        finally:
            self.due = None

        layout = read_layout(job.model)
        arrays = {key: update_of(job.client, old, job.round) for key, old in map_file(job.model, layout).items()}
        write_file(job.update, arrays, layout.update())
        state = self.states[job.run, job.round] = job.own.read_text() if job.own else ""
        job.own_after.write_text(f"{state}{job.round}")
        metrics = {"loss": (1.0, 9.0), "train_loss": (1.0, 9.0)}
        return Result(update=job.update, examples=EXAMPLES[job.client], steps=5, metrics=metrics, seconds=0.1)


class Line(httpx.HTTPTransport):
    """A connection that loses requests and responses while it is cut."""

    def __init__(self, is_cut: Callable[[], bool]) -> None:
        super().__init__(verify=False)  # there is no TLS, and loading certificates is slow
        self.is_cut = is_cut

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        if self.is_cut():
            raise httpx.ConnectError("the line is cut")
        response = super().handle_request(request)
        if self.is_cut():
            response.close()
            raise httpx.ReadError("the line is cut")
        return response


class Hospitals(Consortium):
    """`cut` has the sites without a connection, and `sums` every attempt that any coordinator has unmasked."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.skipped_s = 0.0
        self.cut = set[str]()
        self.sums: list[Attempt] = []
        self._ticking = threading.RLock()
        sums, tick = self.sums, Conductor.tick

        class RecordingWorker(InlineWorker):
            def submit(self, attempt: Attempt, identities: Mapping[str, bytes]) -> Future[Outcome]:
                if attempt.kind == Kind.TRAIN:
                    sums.append(attempt)
                return super().submit(attempt, identities)

        def tick_between_jumps(conductor: Conductor) -> None:
            with self._ticking:
                tick(conductor)

        patch.setattr(Conductor, "tick", tick_between_jumps)
        patch.setattr(app, "AggregationWorker", RecordingWorker)
        patch.setattr(app, "steady", lambda _: self.now)
        patch.setattr(scaled, "LARGE_MODEL", 0)
        patch.setattr(agents_api, "LONG_POLL_S", 1.0)
        patch.setattr(coordinator_api, "LONGEST_WAIT_S", 0)
        patch.setattr(conversation, "PACE_S", 0.5)
        patch.setattr(agent, "FAREWELL_S", 0.5)
        super().__init__(folder)

    def now(self) -> float:
        return time.time() + self.skipped_s

    def serve(self) -> None:
        super().serve(token_s=1000 * HOUR)  # a jump would end a token in the middle of its request

    def link_options(self, name: str) -> dict[str, Any]:
        return {"transport": Line(lambda: name in self.cut), "sleep": lambda _: time.sleep(0.1)}

    def add(self, *names: str) -> None:
        for name in names:
            self.trainers[name] = SlowTrainer(self.now)
            self.enroll(name)
        self._wait_for_polls(names)

    def start(self, **settings: Any) -> str:
        return super().start(**settings | {"cohort": {"patience_s": MINUTE} | settings.get("cohort", {})})

    def end_agent(self, name: str, *, killed: bool) -> None:
        """End an agent. A killed one can't tell the coordinator."""
        if killed:
            self.cut.add(name)
        self.trainers[name].is_dying = True
        self.leave(name)
        self.trainers[name].is_dying = False

    def bring_back(self, *names: str) -> None:
        self.cut -= {*names}
        for name in names:
            if name not in self.agents:
                self.join(name)
        self._wait_for_polls(names)

    def _wait_for_polls(self, names: tuple[str, ...]) -> None:
        since = self.now()

        def have_polled() -> bool:
            unseen = select(tables.client.c.id).where(func.coalesce(tables.client.c.seen_at, 0) <= since)
            return {row.id for row in self.parts.store.db.ask(unseen, {})}.isdisjoint(names)

        until(have_polled, f"the polls of {names}")

    def wait(self, seconds: float) -> None:
        """Let time pass, in jumps that end where a training does."""
        end = self.now() + seconds
        while self.now() < end:
            self.step(end)
        until(self._is_quiet, "a quiet moment")

    def step(self, latest: float = np.inf) -> None:
        wait_until(lambda: self._jump_if_quiet(latest), 50, "a quiet moment", every_s=0.1)

    def finish_run(self, run: str) -> None:
        deadline = self.now() + 100 * HOUR
        while not self.view(run).over:
            assert self.now() < deadline, self.service.run(run, rounds=1)
            self.step()

    def _jump_if_quiet(self, latest: float) -> bool:
        with self._ticking:
            if not self._is_quiet():
                return False
            now = self.now()
            stops = [trainer.due or np.inf for trainer in self.trainers.values()]
            for attempt in self._open_attempts():  # the coordinator's deadlines
                arrivals = [part.delivered_at for part in attempt.uploaded]
                stops.append(max([attempt.state_at, *arrivals]) + MINUTE + 1)
            jump_s = max(0.0, min(latest, now + HOUR, *(stop for stop in stops if stop > now)) - now)

            connected = self.agents.keys() - self.cut
            work, site = tables.assignment.c, tables.client.c
            with self.parts.store.db.write() as transaction:
                working = update(tables.assignment).where(work.client.in_(connected))
                transaction.execute(working.values(heard_at=now + jump_s, progress_at=now + jump_s))
                polling = update(tables.client).where(site.id.in_(connected))
                transaction.execute(polling.values(expected_at=site.expected_at + jump_s))
                self.skipped_s += jump_s
            return True

    def _is_quiet(self) -> bool:
        """Return whether only time can change anything: each connected site that a round waits for is training."""
        with self._ticking:
            if self._is_anyone_busy():
                return False
            before = self.parts.store.rounds.open()
            self.parts.conductor.tick()
            return self.parts.store.rounds.open() == before and not self._is_anyone_busy()

    def _is_anyone_busy(self) -> bool:
        for attempt in self._open_attempts():
            if attempt.state == State.AGGREGATING:
                return True
            missing = [] if attempt.state == State.SELECTING else _deliveries(attempt).missing
            for name in {part.client for part in missing} & self.agents.keys() - self.cut:
                if attempt.state != State.COLLECTING or (self.trainers[name].due or 0) < self.now():
                    return True
        return self._has_unreported_late_update()

    def _has_unreported_late_update(self) -> bool:
        for attempt in self._open_attempts():
            for name, work in self.parts.store.rounds.late_work(attempt.key, attempt.recipe.cohort.max_late).items():
                is_connected = name in self.agents and name not in self.cut
                if is_connected and not work.is_trained and (self.trainers[name].due or 0) < self.now():
                    return True
        return False

    def _open_attempts(self) -> list[Attempt]:
        return [self.parts.store.rounds.load(key) for key in self.parts.store.rounds.open()]

    def restore(self, source: Path, *, by_hand: bool = False) -> str:
        """Restore the coordinator. Lost rounds are trained again, because sites delete an update at its commit."""
        self.check_work()
        printed = super().restore(source, by_hand=by_hand)
        for trainer in self.trainers.values():
            trainer.starts.clear()
        self._wait_for_polls(tuple(self.agents.keys() - self.cut))
        return printed

    def check_work(self) -> None:
        """No site has trained a round twice, unless its trainer has died."""
        for name, trainer in self.trainers.items():
            assert max(trainer.starts.values(), default=0) <= 1, (name, trainer.starts)

    def check_secrecy(self) -> None:
        """All sums that have the same update have exactly the same others."""
        sum_by_update: dict[tuple, set[tuple]] = {}
        for attempt in self.sums:
            updates = {(attempt.key.run, *item) for item in trained_rounds(attempt).items()}
            for each in updates:
                assert sum_by_update.setdefault(each, updates) == updates, attempt.key

    def check_versions(self, run: str) -> None:
        """Each version and each local state is that of a plain loop with the same participants."""
        files = [self.parts.blobs.path(version.sha256) for version in reversed(self.service.versions(run))]
        versions = [map_file(file, read_layout(file))["w"] for file in files]
        last_sums = {attempt.key.round: attempt for attempt in self.sums if attempt.key.run == run}
        states = dict.fromkeys(EXAMPLES, "")
        for n, version in enumerate(versions[1:], start=1):
            members = trained_rounds(last_sums[n])
            updates = [update_of(name, versions[k - 1], k) / np.sqrt(1 + n - k) for name, k in members.items()]
            step = np.average(updates, axis=0, weights=[EXAMPLES[name] for name in members])
            error = np.abs(version - versions[n - 1] - step).max()
            assert error < 1e-5 + rounding_bound(last_sums[n]), (run, n, error)
            for name, k in members.items():
                assert self.trainers[name].states[run, k] == states[name], (run, n, name)
                states[name] += str(k)

    def allow_commands(self) -> None:
        _grant_operator_access(self.parts, Settings(data=self.data), f"http://127.0.0.1:{self._port}", "")

    def kept_updates(self) -> list[Path]:
        return [path for name in self.agents for path in (self.folder / name / "work" / "kept").iterdir()]


def rounding_bound(attempt: Attempt) -> float:
    """Return the error of a scaled mean in which each site has rounded by a whole unit."""
    if not attempt.scaled:
        return 0.0
    weight = sum(EXAMPLES[part.client] for part in attempt.uploaded)
    largest_mean = attempt.recipe.secure.clip_value / 2 ** min(attempt.shifts) * attempt.total_weight / weight
    return len(attempt.uploaded) * largest_mean / 2**15


def trained_rounds(attempt: Attempt) -> dict[str, int]:
    """Return the sites in a sum, each with the round for which it has trained its update."""
    ages = {name: late.age for name, late in attempt.late.items()}
    return {part.client: attempt.key.round - ages.get(part.client, 0) for part in attempt.uploaded}
