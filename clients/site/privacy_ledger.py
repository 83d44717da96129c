"""The site's privacy ledger: what each data set has spent on local differential privacy, over all runs.

    reserved ── leaves ──> left        the update may have been sent: counts permanently
        └────── release ─> void        nothing was sent: does not count

A charge is reserved before training starts, and is final on disk before any part of the update is sent. If the agent is
killed in between, the reservation remains, and the same assignment replaces it when it is assigned again. A script with
Opacus only shows its real cost by training, so its charge is reserved after that, and before the update is kept.

The coordinator can only add to the ledger: after a restore, it names the trainings that this file has missed. Their
cost depends on the task's number of examples, so they are charged as soon as a training has counted those.
"""

import json
import sqlite3
import threading
from collections.abc import Generator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from murmur.privacy.dp.accounting import Epsilon, PrivacyEvent, epsilon
from murmur.privacy.dp.local_training import ASSUMPTIONS, training_event
from murmur.protocol.errors import OperatorError, PrivacyRefusal
from murmur.protocol.messages import Assignment
from murmur.protocol.reasons import Why

from ..settings import SitePolicy
from .record_file import utc_now

FILE = "ledger.sqlite"
State = Literal["reserved", "left", "void"]
_CHARGES = """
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
_EXAMPLES = """
CREATE TABLE IF NOT EXISTS examples (
    task TEXT PRIMARY KEY,
    dataset TEXT NOT NULL,
    n INTEGER NOT NULL         -- as its last training counted them
) STRICT
"""
_MISSED = """
CREATE TABLE IF NOT EXISTS missed (
    assignment TEXT PRIMARY KEY,
    dataset TEXT NOT NULL,
    about TEXT NOT NULL        -- the assignment, as JSON
) STRICT
"""
_IS_LOCAL_MODE = "coalesce(json_extract(about, '$.dp.mode'), '') = 'local'"


@dataclass(frozen=True, kw_only=True, slots=True)
class Charge:
    """One training's entry in the ledger.

    Attributes:
        dataset: The data set's name in client.toml.
        assignment: The id of the training's assignment.
        run: The id of its run.
        event: The noise, the sampling rate and the number of steps, from which epsilon is computed.
        state: "reserved" before the update is sent, "left" once it may have been, and "void" if it never was.
        at: When it was reserved, in UTC.
    """

    dataset: str
    assignment: str
    run: str
    event: PrivacyEvent
    state: State
    at: str


class SiteLedger:
    """A file of charges; thread-safe, for a single agent."""

    def __init__(self, path: Path) -> None:
        """Use the file at `path`, which the first charge creates. Raise OperatorError if it exists but is damaged."""
        self._path = path
        self._lock = threading.Lock()
        if path.exists():
            self.charges()

    def reserve(self, assignment: Assignment, dataset: str, event: PrivacyEvent, policy: SitePolicy) -> int:
        """Reserve the cost of a training before it starts, and return the charge's number.

        Earlier reservations of the same assignment were never sent, so this one voids them. Computing epsilon can take
        seconds.

        Args:
            assignment: The assignment that asks for the training.
            dataset: The name of the data set to charge.
            event: The training's cost.
            policy: Has the budget. If its `epsilon` is 0, costs are recorded without a limit.

        Raises:
            PrivacyRefusal: The data set's epsilon would exceed the budget. Nothing is charged.
        """
        with self._lock:
            if policy.epsilon and (tasks := self.uncharged(dataset)):
                raise PrivacyRefusal(
                    "policy_epsilon",
                    f"the ledger lacks the cost of earlier trainings of the task {tasks[0]}: train that task first",
                )
            if policy.epsilon:
                # "left" means that the update may have left the site, so its cost counts permanently.
                earlier_events = [
                    charge.event
                    for charge in self.charges(dataset)
                    if charge.state == "left" or (charge.state == "reserved" and charge.assignment != assignment.id)
                ]
                _check_budget([*earlier_events, event], policy)

            with self._transaction() as sql:
                sql.execute(
                    "UPDATE charge SET state = 'void' WHERE assignment = ? AND state = 'reserved'", (assignment.id,)
                )
                return _add_charge(sql, assignment, dataset, event, "reserved")

    def add_missed(self, assignment: Assignment, dataset: str) -> None:
        """Add a training whose update may have left the site, unless it has a final charge already."""
        with self._transaction() as sql:
            has_left = sql.execute("SELECT 1 FROM charge WHERE assignment = ? AND state = 'left'", (assignment.id,))
            if not has_left.fetchone():
                row = (assignment.id, dataset, assignment.model_dump_json())
                sql.execute("INSERT OR IGNORE INTO missed VALUES (?, ?, ?)", row)
                _charge_missed(sql)

    def charge_missed_of_script(self, task: str, event: PrivacyEvent) -> None:
        """Charge each missed training of a script with Opacus as much as the one that it has just done."""
        query = f"SELECT dataset, about FROM missed WHERE json_extract(about, '$.task') = ? AND NOT {_IS_LOCAL_MODE}"
        with self._transaction() as sql:
            for dataset, assignment_json in sql.execute(query, (task,)).fetchall():
                _settle_missed(sql, Assignment.model_validate_json(assignment_json), dataset, event)

    def of_run(self, run: str) -> list[Charge]:
        """Return a run's charges that count."""
        return [charge for charge in self.charges(of_run=run) if charge.state != "void"]

    def note_examples(self, task: str, dataset: str, examples: int) -> None:
        """Store a task's data set and number of training examples, and charge its missed trainings."""
        with self._transaction() as sql:
            sql.execute("INSERT OR REPLACE INTO examples VALUES (?, ?, ?)", (task, dataset, examples))
            _charge_missed(sql)

    def uncharged(self, dataset: str | None = None) -> list[str]:
        """Return the task of each missed training that has no charge yet, of one data set or of all."""
        if not self._path.exists():
            return []
        with self._transaction() as sql:
            query = "SELECT json_extract(about, '$.task') FROM missed WHERE dataset = coalesce(?, dataset)"
            return [task for (task,) in sql.execute(query, (dataset,))]

    def newest_charge(self, assignment: Assignment) -> int | None:
        """Return the number of an assignment's newest charge that is not void, or None. It covers a stored update."""
        with self._transaction() as sql:
            row = sql.execute(
                "SELECT max(id) FROM charge WHERE assignment = ? AND state != 'void'", (assignment.id,)
            ).fetchone()
        return row[0]

    def finalize(self, charge: int, steps: int) -> None:
        """Finalize a charge with the actual number of steps, before anything is sent. It is on disk when this returns.

        A charge that is already final stays as it is.

        Raises:
            PrivacyRefusal: The charge was released, or replaced by another training. The update must not be sent.
        """
        with self._transaction() as sql:
            event_json, state = sql.execute("SELECT event, state FROM charge WHERE id = ?", (charge,)).fetchone()
            if state == "void":
                raise PrivacyRefusal("policy_epsilon", "this update's place in the site's ledger was given up")
            if state == "reserved":
                reserved_event = PrivacyEvent.from_json(json.loads(event_json))
                event = replace(reserved_event, count=max(1, steps))
                sql.execute(
                    "UPDATE charge SET state = 'left', event = ? WHERE id = ?", (json.dumps(event.to_json()), charge)
                )

    def release(self, charge: int) -> None:
        """Void the reservation of a training of which nothing was and will be sent."""
        with self._transaction() as sql:
            sql.execute("UPDATE charge SET state = 'void' WHERE id = ? AND state = 'reserved'", (charge,))

    def charges(self, dataset: str | None = None, *, of_run: str | None = None) -> list[Charge]:
        """Return the charges of one data set, of one run or of all, oldest first, including void ones."""
        if not self._path.exists():
            return []
        with self._transaction() as sql:
            query = "SELECT dataset, assignment, run, event, state, at FROM charge WHERE run = coalesce(?, run)"
            rows = sql.execute(f"{query} ORDER BY id", (of_run,)).fetchall()

        charges: list[Charge] = []
        try:
            for name, assignment, run, event_json, state, at in rows:
                event = PrivacyEvent.from_json(json.loads(event_json))
                charges.append(Charge(dataset=name, assignment=assignment, run=run, event=event, state=state, at=at))
        except (ValueError, TypeError) as error:
            raise OperatorError(f"{self._path} is from a newer release, or damaged: {error}") from None
        return [charge for charge in charges if dataset is None or charge.dataset == dataset]

    @contextmanager
    def _transaction(self) -> Generator[sqlite3.Connection]:
        """Open the file for one transaction, which is on disk when the block ends. Its errors become OperatorError."""
        try:
            with closing(sqlite3.connect(self._path, timeout=30, isolation_level=None)) as sql:
                sql.execute("PRAGMA journal_mode = WAL")
                sql.execute("PRAGMA synchronous = FULL")
                sql.execute("BEGIN IMMEDIATE")
                with sql:
                    for table in (_CHARGES, _EXAMPLES, _MISSED):
                        sql.execute(table)
                    yield sql
        except sqlite3.Error as error:
            raise OperatorError(
                f"{self._path}, this site's ledger of differential privacy, cannot be used: {error}. Restore it: it "
                "is the only record of the privacy spent"
            ) from None


def _add_charge(sql: sqlite3.Connection, about: Assignment, dataset: str, event: PrivacyEvent, state: State) -> int:
    cursor = sql.execute(
        "INSERT INTO charge (dataset, assignment, run, event, state, at) VALUES (?, ?, ?, ?, ?, ?)",
        (dataset, about.id, about.run, json.dumps(event.to_json()), state, utc_now()),
    )
    assert cursor.lastrowid is not None, "an insert has a row"
    return cursor.lastrowid


def _charge_missed(sql: sqlite3.Connection) -> None:
    """Charge the missed trainings whose task's examples are counted. That replaces their reservations."""
    query = (
        "SELECT examples.dataset, about, n FROM missed JOIN examples ON task = json_extract(about, '$.task') "
        f"WHERE n > 0 AND {_IS_LOCAL_MODE}"
    )
    for dataset, assignment_json, examples in sql.execute(query).fetchall():
        assignment = Assignment.model_validate_json(assignment_json)
        _settle_missed(sql, assignment, dataset, training_event(assignment.train, assignment.dp, examples))


def _settle_missed(sql: sqlite3.Connection, assignment: Assignment, dataset: str, event: PrivacyEvent) -> None:
    sql.execute("UPDATE charge SET state = 'void' WHERE assignment = ? AND state = 'reserved'", (assignment.id,))
    _add_charge(sql, assignment, dataset, event, "left")
    sql.execute("DELETE FROM missed WHERE assignment = ?", (assignment.id,))


def spent(charges: list[Charge], delta: float) -> Epsilon:
    """Return the epsilon that these charges of one data set have spent: those of sent updates and of reservations."""
    return pld_epsilon([charge.event for charge in charges if charge.state != "void"], delta)


def pld_epsilon(events: list[PrivacyEvent], delta: float) -> Epsilon:
    """Return the epsilon from privacy loss distributions (PLD), which is tighter than RDP's but takes seconds."""
    return epsilon(events, delta, "pld", unit="example", assumptions=ASSUMPTIONS)


def _check_budget(events: list[PrivacyEvent], policy: SitePolicy) -> None:
    """Raise PrivacyRefusal if these trainings together exceed the policy's epsilon.

    Both accountants give upper bounds, so one result within the budget is sufficient. Rényi differential privacy (RDP;
    Mironov 2017, "Rényi Differential Privacy") is tried first, because it takes milliseconds.
    """
    upper_bound = epsilon(events, policy.delta, "rdp", unit="example").value
    if upper_bound > policy.epsilon:
        upper_bound = min(upper_bound, pld_epsilon(events, policy.delta).value)
    if upper_bound > policy.epsilon:
        reason = Why.EPSILON_EXCEEDED(epsilon=f"{upper_bound:.3f}", delta=policy.delta, allowed=policy.epsilon)
        raise PrivacyRefusal("policy_epsilon", reason)
