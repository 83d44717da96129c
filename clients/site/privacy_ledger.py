"""The site's privacy ledger: what each data set has spent on local differential privacy, over all runs.

    reserved ── leaves ──> left        the update may have been sent: counts permanently
        └────── release ─> void        nothing was sent: does not count

A charge is reserved before training starts, and is final on disk before any part of the update is sent. If the agent is
killed in between, the reservation remains, and the same assignment replaces it when it is assigned again. The
coordinator is not involved.
"""

from __future__ import annotations

import json
import sqlite3
import threading
from collections.abc import Generator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

from murmur.privacy.dp.accounting import Epsilon, PrivacyEvent, epsilon
from murmur.protocol.errors import OperatorError, PrivacyRefusal
from murmur.protocol.messages import Assignment
from murmur.protocol.reasons import Why
from murmur.protocol.recipe_sections import Dp, Train

from ..settings import SitePolicy

FILE = "ledger.sqlite"
State = Literal["reserved", "left", "void"]
ASSUMPTIONS = (
    "an example is one row of the task's training data: of a person with several rows, each is covered by itself",
    "the number of examples, error texts, and metrics where [policy] share_metrics allows them, are not covered",
    "noise is AES-256-CTR through Box and Muller in float64, added once a step; no defence against attacks on its "
    "rounding",
)
_TABLE = """
CREATE TABLE IF NOT EXISTS charge (
    id INTEGER PRIMARY KEY,
    dataset TEXT NOT NULL,     -- as client.toml calls it
    assignment TEXT NOT NULL,
    run TEXT NOT NULL,
    event TEXT NOT NULL,       -- privacy.dp.accounting's event, as JSON
    state TEXT NOT NULL CHECK (state IN ('reserved', 'left', 'void')),
    at TEXT NOT NULL           -- UTC
) STRICT
"""


@dataclass(frozen=True, kw_only=True, slots=True)
class Charge:
    """One training's entry in the ledger."""

    dataset: str
    assignment: str
    run: str
    event: PrivacyEvent
    state: State
    at: str


def training_event(train: Train, dp: Dp, examples: int) -> PrivacyEvent:
    """The privacy cost of training with this many examples; `engine.data.batches.PoissonSchedule` takes these steps."""
    return PrivacyEvent(
        noise_multiplier=dp.noise_multiplier,
        sampling="poisson",
        rate=min(1.0, train.batch_size / examples),
        count=train.steps_over(examples),
    )


class SiteLedger:
    """A file of charges; thread-safe, for a single agent."""

    def __init__(self, path: Path) -> None:
        """The file is created with the first charge; raises OperatorError if an existing one can't be read."""
        self._path = path
        self._lock = threading.Lock()
        if path.exists():
            self.charges()

    def reserve(self, assignment: Assignment, dataset: str, event: PrivacyEvent, policy: SitePolicy) -> int:
        """Reserve the cost of a training before it starts; returns the charge's number.

        Computing epsilon takes seconds.

        Voids earlier reservations of the same assignment that were not sent. Raises PrivacyRefusal, and charges
        nothing, if the data set's epsilon would exceed the policy's.
        """
        with self._lock:
            if policy.epsilon:
                other = [
                    c.event
                    for c in self.charges(dataset)
                    if c.state == "left" or (c.state == "reserved" and c.assignment != assignment.id)
                ]
                _check([*other, event], policy)
            with self._transaction() as sql:
                sql.execute(
                    "UPDATE charge SET state = 'void' WHERE assignment = ? AND state = 'reserved'", (assignment.id,)
                )
                added = sql.execute(
                    "INSERT INTO charge (dataset, assignment, run, event, state, at) VALUES (?, ?, ?, ?, ?, ?)",
                    (dataset, assignment.id, assignment.run, json.dumps(event.to_json()), "reserved", _now()),
                )
                assert added.lastrowid is not None, "an insert has a row"
                return added.lastrowid

    def charged(self, assignment: Assignment) -> int | None:
        """The newest charge of an assignment that is not void: that of a stored update."""
        with self._transaction() as sql:
            found = sql.execute(
                "SELECT max(id) FROM charge WHERE assignment = ? AND state != 'void'", (assignment.id,)
            ).fetchone()
        return found[0]

    def leaves(self, charge: int, steps: int) -> None:
        """Finalize a charge with the actual number of steps, before anything is sent; on disk when this returns.

        Raises PrivacyRefusal if it was released or replaced by another training: the update must not be sent.
        """
        with self._transaction() as sql:
            text, state = sql.execute("SELECT event, state FROM charge WHERE id = ?", (charge,)).fetchone()
            if state == "void":
                raise PrivacyRefusal("policy_epsilon", "this update's place in the site's ledger was given up")
            if state == "reserved":
                event = replace(PrivacyEvent.from_json(json.loads(text)), count=max(1, steps))
                sql.execute(
                    "UPDATE charge SET state = 'left', event = ? WHERE id = ?", (json.dumps(event.to_json()), charge)
                )

    def release(self, charge: int) -> None:
        """Void the reservation of a training of which nothing was and will be sent."""
        with self._transaction() as sql:
            sql.execute("UPDATE charge SET state = 'void' WHERE id = ? AND state = 'reserved'", (charge,))

    def charges(self, dataset: str | None = None) -> list[Charge]:
        """All charges in order, of one data set or of all."""
        if not self._path.exists():
            return []
        with self._transaction() as sql:
            rows = sql.execute("SELECT dataset, assignment, run, event, state, at FROM charge ORDER BY id").fetchall()
        try:
            found = [
                Charge(dataset=d, assignment=a, run=r, event=PrivacyEvent.from_json(json.loads(e)), state=s, at=at)
                for d, a, r, e, s, at in rows
            ]
        except (ValueError, TypeError) as error:
            raise OperatorError(f"{self._path} is from a newer release, or damaged: {error}") from None
        return [c for c in found if dataset in {None, c.dataset}]

    @contextmanager
    def _transaction(self) -> Generator[sqlite3.Connection]:
        try:
            with closing(sqlite3.connect(self._path, timeout=30, isolation_level=None)) as sql:
                sql.execute("PRAGMA journal_mode = WAL")
                sql.execute("PRAGMA synchronous = FULL")
                sql.execute("BEGIN IMMEDIATE")
                with sql:
                    sql.execute(_TABLE)
                    yield sql
        except sqlite3.Error as error:
            raise OperatorError(
                f"{self._path}, this site's ledger of differential privacy, cannot be used: {error}. Restore it: it "
                "is the only record of the privacy spent"
            ) from None


def spent(charges: list[Charge], delta: float) -> Epsilon:
    """The epsilon of a data set: of sent updates and reservations."""
    return best([c.event for c in charges if c.state != "void"], delta)


def best(events: list[PrivacyEvent], delta: float) -> Epsilon:
    """The PLD epsilon, which is tighter but takes seconds."""
    return epsilon(events, delta, "pld", unit="example", assumptions=ASSUMPTIONS)


def _check(events: list[PrivacyEvent], policy: SitePolicy) -> None:
    # Both accountants give upper bounds, so one result below the budget is sufficient; RDP takes milliseconds.
    value = epsilon(events, policy.delta, "rdp", unit="example").value
    if value > policy.epsilon:
        value = min(value, best(events, policy.delta).value)
    if value > policy.epsilon:
        raise PrivacyRefusal(
            "policy_epsilon", Why.EPSILON_EXCEEDED(epsilon=f"{value:.3f}", delta=policy.delta, allowed=policy.epsilon)
        )


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")
