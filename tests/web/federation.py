"""The coordinator's real service on SQLite, and a builder that fills it with fictional hospitals and their runs.

The builder calls the store as the conductor and the agents do. It trains and sums nothing: the metrics are formulas.
"""

import hashlib
import math
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from sqlalchemy import Table, select, update

from murmur import __version__
from murmur.coordinator.blobs import FolderBlobs
from murmur.coordinator.core.rounds import State
from murmur.coordinator.core.wakeups import Hub
from murmur.coordinator.service.service import Service
from murmur.coordinator.service.sign_in import People, hash_token
from murmur.coordinator.store import Store, tables
from murmur.coordinator.store.attempts import Attempt, Key, Outcome
from murmur.coordinator.store.heartbeats import ClientSeen, Heartbeat
from murmur.coordinator.store.privacy import Spent
from murmur.coordinator.store.simulations import StoredVersion
from murmur.privacy.dp.plan import event_of, view_of
from murmur.protocol.messages import Kind, Progress
from murmur.protocol.reasons import Why, reason_fields
from murmur.protocol.recipe import Recipe
from murmur.protocol.tensors import Layout, TensorSpec
from murmur.protocol.views import EventView

START = datetime(2026, 3, 2, 9, 0, 0, tzinfo=UTC)
HOUR_S, DAY_S, ROUND_S = 3600, 86_400, 21
EXAMPLES = {"cleveland": 303, "hungarian": 294, "switzerland": 123, "va": 200}
HOSPITALS = tuple(EXAMPLES)
PASSWORD = "the right password"
MODEL = Layout((TensorSpec("weight", "F32", (4588,)),))  # a file of 18,432 bytes
UPDATE_BYTES = 73_912
SILENT = Why.NO_CONTACT(s=60, state="collecting")
SAID_SILENT = "no contact for 60 s while training and sending"  # as it is displayed
TOO_FEW_LEFT = Why.CLIENTS_LEFT(n=2, state="collecting", needed=3)
DISTRIBUTED = {"mode": "distributed", "noise_multiplier": 5.0, "clip_norm": 1.0, "budget": 8.0}
MASKED_STATES = (State.KEYS, State.SHARES, State.COLLECTING, State.AGREEING, State.REVEALING, State.AGGREGATING)
PLAIN_STATES = (State.COLLECTING, State.AGGREGATING)


def recipe(name: str, /, **changes: Any) -> Recipe:
    values: dict[str, Any] = {"name": name, "task": "heart-disease", "rounds": 25, "seed": 7, "cohort": {"min": 3}}
    values |= {"strategy": {"name": "fedprox", "mu": 0.1}, "train": {"epochs": 2, "batch_size": 32, "lr": 0.05}}
    if "dp" in changes:  # noise on a sum needs equal weights and a fixed cohort size
        values["strategy"] |= {"weighting": "uniform"}
        values["cohort"] |= {"size": 4}
    return Recipe.model_validate(values | {"secure": {"on": True}} | changes)


def model_file(run: str, n: int) -> bytes:
    """The file of a run's version n."""
    return MODEL.header() + random.Random(f"{run}/{n}").randbytes(32).ljust(4 * MODEL.float_numel, b"\0")


def sha(run: str, n: int) -> str:
    return hashlib.sha256(model_file(run, n)).hexdigest()


def metrics(n: int, examples: int) -> dict[str, tuple[float, float]]:
    """Sum and count of each metric of version n."""
    loss = 0.41 + 0.29 * math.exp(-n / 7) + 0.006 * math.cos(3.1 * n)
    accuracy = 0.82 - 0.32 * math.exp(-n / 6) + 0.008 * math.sin(2.6 * n)
    return {"loss": (loss * examples, examples), "accuracy": (accuracy * examples, examples)}


class Federation:
    """A coordinator's `service` and the means to fill it. Its clock `now` moves only when a test moves it."""

    def __init__(self, folder: Path) -> None:
        self.now = START.timestamp()
        self.store = Store(f"sqlite:///{folder / 'murmur.db'}", clock=lambda: self.now)
        self.blobs, self.hub = FolderBlobs(folder / "blobs"), Hub()
        self.store.db.on_commit = self.hub.committed
        self.people = People(self.store, session_s=12 * HOUR_S)
        self.service = Service(self.store, self.blobs, self.hub, self.people, invitation_s=7 * DAY_S)
        self.service.address = ("murmur.example", 8440, "c" * 64)

    @contextmanager
    def earlier(self, seconds: float) -> Iterator[None]:
        """Set the clock back for the block."""
        now, self.now = self.now, self.now - seconds
        yield
        self.now = now

    # Events and rows

    @property
    def last_event(self) -> EventView:
        return self.service.recent_events(None, 1)[0]

    def emit(self, kind: str, run: str | None = None, **data: Any) -> int:
        """Append an event without any other change; returns its id."""
        if "reason" in data:
            data |= reason_fields(data["reason"])
        with self.store.db.write() as t:
            t.append_event(kind, run, **data)
        return t.newest_event

    def overwrite(self, table: Table, *where: Any, **values: Any) -> None:
        """Change rows directly, for data that the store itself would not write."""
        with self.store.db.write() as t:
            assert t.execute(update(table).where(*where).values(**values)).rowcount

    # Users and clients

    def session(self, user: str) -> str:
        token = self.people.redeem(self.people.link(user))
        assert token
        return token

    def add_client(self, name: str, state: str = "active", *, online: bool = True, **info: Any) -> None:
        """Invite and enroll a client, and approve or revoke it unless it is to be "pending"."""
        about = {
            "version": __version__,
            "tasks": ["heart-disease"],
            "gpus": [],
            "cpus": 16,
            "policy": {"create_models": True},
        } | info
        with self.earlier(3 if online else 1.5 * HOUR_S):
            self.store.clients.invite(name, hash_token(name), by="ada", lifetime_s=7 * DAY_S)
            self.store.clients.enrol(name, hash_token(name), hashlib.sha256(name.encode()).digest(), about)
            if state != "pending":
                self.store.clients.decide(name, state, by="ada")
            if state == "active":
                self.poll(name)

    def poll(self, *clients: str, **info: Any) -> None:
        """These clients ask for work, so they are online. info: replaces what they report about themselves."""
        self.store.heartbeats.note([ClientSeen(name, info) for name in clients], [])

    # Runs

    def add_run(self, id: str, done: int = 0, *, by: str = "ada", **changes: Any) -> None:
        """Add a run of the four hospitals that committed its round `done` 14 s ago. changes: of its recipe.

        Round 9 needs a second attempt, and va is lost in rounds 9 and 17.
        """
        with self.store.db.read() as c:
            owner = c.scalar(select(tables.account.c.id).where(tables.account.c.name == by))
        with self.earlier(ROUND_S * done + 14):
            first = self.keep(model_file(id, 0))
            about = {"sha256": first, "size": MODEL.file_bytes, "by": by, "owner": owner, "code": "c0de" * 16}
            self.store.runs.start(id, recipe(id, **changes), **about)
            for n in range(1, done + 1):
                if n == 9:
                    self.fail_attempt(id, TOO_FEW_LEFT, retry=True)
                self.play_round(id, lost=("va",) if n in (9, 17) else ())

    def add_simulation(self, id: str, done: int, *, worlds: Sequence[Any] = (), **changes: Any) -> None:
        """Add a simulation of the four hospitals with `done` rounds. worlds: the simulated time of each round."""
        about = {"clients": 4, "backend": "vectorized", "secure": "off"}
        made = [
            StoredVersion(
                sha256=sha(id, n), bytes=MODEL.file_bytes, optimizer=None, contributors=HOSPITALS if n else ()
            )
            for n in range(done + 1)
        ]
        plain = recipe(id, secure={"on": False}, **changes)
        fence = self.store.simulations.start(id, plain, about, made[0], by="ada")
        for n in range(1, done + 1):
            kept = {"world": worlds[n - 1]} if worlds else {}
            self.store.simulations.commit(Key(id, n, 1), fence, made[n], {n: metrics(n, 920)}, kept, facts={})

    def keep(self, content: bytes) -> str:
        """Store a blob; returns its SHA-256."""
        with self.blobs.new() as path:
            path.write_bytes(content)
            return self.blobs.adopt(path)

    # The open round of a run

    def attempt(self, run: str) -> Attempt:
        (key,) = (key for key in self.store.rounds.open() if key.run == run)
        return self.store.rounds.load(key)

    def play_round(self, run: str, lost: Sequence[str] = ()) -> None:
        """A whole round of the four hospitals, in `ROUND_S` seconds."""
        self.choose(run, *HOSPITALS)
        for phase, seconds in (("downloading", 2), ("training", 12), ("uploading", 4)):
            self.report(run, *(name for name in HOSPITALS if phase != "uploading" or name not in lost), phase=phase)
            self.now += seconds
        self.drop(run, *lost)
        self.upload(run, *(name for name in HOSPITALS if name not in lost))
        self.now += ROUND_S - 18
        self.commit_round(run)

    def choose(self, run: str, *clients: str, until: State = State.COLLECTING, groups: Sequence[int] = ()) -> None:
        """Choose the cohort, let it accept its work, and advance the round to a state. groups: of each client."""
        attempt = self.attempt(run)
        cohort = dict(zip(clients, groups or [0] * len(clients), strict=True))
        first, threshold = (State.KEYS, 3) if attempt.recipe.secure.on else (State.COLLECTING, 0)
        assert self.store.rounds.choose(attempt.key, cohort, first, threshold)
        for name in clients:
            busy = self.store.assignments.held(name).keys() - {attempt.key.assignment(name)}
            assert self.store.assignments.hand_out(name, busy)
        self.advance(run, until)

    def advance(self, run: str, until: State) -> None:
        """Pass through all states up to this one, and record the privacy cost where the conductor does."""
        attempt = self.attempt(run)
        states = MASKED_STATES if attempt.threshold else PLAIN_STATES
        for n in range(states.index(attempt.state), states.index(until)):
            spent = None
            if attempt.kind == Kind.TRAIN and attempt.dp.of_clients and states[n + 1] == State.AGGREGATING:
                event = event_of(attempt.dp)
                spent = Spent(event=event, total=view_of(attempt.recipe, [*self.store.ledger.of(run), event]))
            assert self.store.rounds.move(attempt.key, states[n], states[n + 1], spent)

    def report(self, run: str, *clients: str, **progress: Any) -> None:
        """These clients send a heartbeat."""
        key = self.attempt(run).key
        beats = [Heartbeat(name, key.assignment(name), None, Progress(**progress)) for name in clients]
        assert not any(self.store.heartbeats.note([], beats))

    def upload(self, run: str, *clients: str) -> None:
        attempt = self.attempt(run)
        for part in map(attempt.part, clients):
            digest = hashlib.sha256(part.id.encode()).hexdigest()
            sent = {"sha256": digest, "size": UPDATE_BYTES, "weight": None, "metrics": None}
            self.store.assignments.accept_update(part.id, part.fence, **sent)

    def drop(self, run: str, *clients: str, reason: str = SILENT) -> None:
        self.store.rounds.drop(self.attempt(run).key, clients, reason)

    def fail_client(self, run: str, client: str, reason: str) -> None:
        part = self.attempt(run).part(client)
        self.store.assignments.fail(part.id, part.fence, reason)

    def fail_attempt(self, run: str, reason: str, *, retry: bool) -> None:
        attempt = self.attempt(run)
        assert self.store.rounds.fail(attempt.key, attempt.state, reason, retry=retry)

    def commit_round(self, run: str, content: bytes = b"") -> None:
        """Let the remaining clients upload, and publish the round's result. content: the new version's file."""
        self.upload(run, *(part.client for part in self.attempt(run).parts if not part.update and not part.lost))
        self.advance(run, State.AGGREGATING)
        attempt = self.attempt(run)
        n, included, trains = attempt.key.round, [part.client for part in attempt.uploaded], attempt.kind == Kind.TRAIN
        content = content or model_file(run, n)
        outcome = Outcome(
            sha256=self.keep(content) if trains else None,
            bytes=len(content),
            optimizer=None,
            metrics={n: metrics(n, sum(EXAMPLES.get(name, 100) for name in included))} if trains else {},
            facts={},
            manifest=f'{{"round":{n}}}',
        )
        assert self.store.rounds.publish(attempt.key, attempt.base, included, outcome)


def add_users(federation: Federation) -> None:
    with federation.earlier(10 * DAY_S):
        federation.people.add("ada", "admin", PASSWORD)
        federation.people.add("rhea", "researcher", by="ada")
        federation.people.add("vera", "viewer", PASSWORD, by="ada")


def add_hospitals(federation: Federation) -> None:
    """Four hospitals in round 18 of 25, one of them lost; a finished and a failed run; an unapproved organization."""
    service = federation.service
    with federation.earlier(9 * DAY_S):
        federation.add_client("old-clinic", "revoked")
        service.invite("old-clinic", "ada")  # has expired
        for name in HOSPITALS:
            federation.add_client(name, gpus=["NVIDIA L4"] if name != "va" else [])
    with federation.earlier(26 * HOUR_S):
        federation.add_run("heart-first-try", 3, dp=DISTRIBUTED)
        federation.fail_attempt("heart-first-try", TOO_FEW_LEFT, retry=False)
    with federation.earlier(5 * HOUR_S):
        federation.add_run("heart-pilot", 12, by="rhea", rounds=12, secure={"on": False})
        federation.choose("heart-pilot", *HOSPITALS)  # the final evaluation
        federation.commit_round("heart-pilot")
        service.invite("north-bay", "ada")
        federation.add_client("st-mary", "pending")
        federation.people.api_token("ada", lifetime_s=90 * DAY_S, label="nightly export", role="viewer", by="ada")

    run = "heart-disease"
    federation.add_run(run, 17)
    with federation.earlier(12):
        for alias, n in (("production", 12), ("production", 16), ("staging", 17)):
            service.promote(run, n, alias, "ada")
        federation.poll(*HOSPITALS[:3])
        federation.choose(run, *HOSPITALS)
        federation.report(run, *HOSPITALS, phase="training")
    with federation.earlier(2):
        federation.upload(run, "cleveland", "switzerland")
        federation.report(run, "hungarian", phase="training", step=14, steps=20)
        federation.drop(run, "va", reason=Why.NO_PROGRESS(s=60, state="collecting"))
