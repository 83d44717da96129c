"""The site's record in SQLite: requests of runs, the site's answers, and every message that was sent.

The record has no models or data, only hashes, sizes and readable content.
"""

import json
import sqlite3
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from murmur.engine.task.job import Result
from murmur.protocol.availability import Decision
from murmur.protocol.errors import NotFound
from murmur.protocol.messages import OF_TRAINING, SIGNALS, Assignment
from murmur.protocol.preparation import prepared_run
from murmur.protocol.reasons import Why, as_reason
from murmur.protocol.run_kinds import RunKind

from .outgoing import OutgoingMessages
from .record_file import RecordFile, utc_now
from .terms import covers, terms_of

FILE = "record.sqlite"


@dataclass(frozen=True, kw_only=True, slots=True)
class RecordedAssignment:
    """An assignment in the record, and its outcome.

    Attributes:
        about: The assignment, as the coordinator last sent it.
        state: "waiting" (for approval), "working", "delivered", "late", "refused" or "failed".
        why: The reason for that state, or empty.
        at: When it first arrived, in UTC.
        ended_at: When it ended; None until then.
    """

    about: Assignment
    state: str
    why: str
    at: str
    ended_at: str | None


@dataclass(frozen=True, kw_only=True, slots=True)
class RunSummary:
    """A summary of one run's assignments to this site.

    Attributes:
        last: The newest one.
        assignments: Their number.
        since: When the first one arrived, in UTC.
    """

    last: RecordedAssignment
    assignments: int
    since: str


@dataclass(frozen=True, kw_only=True, slots=True)
class Consent:
    """A run's request for approval, and the site's decision. `terms` is the digest from `terms_of`."""

    run: str
    terms: str
    state: Decision
    asked_at: str
    decided_at: str | None


class Record:
    """A database for one agent, its page and its commands; thread- and process-safe.

    Attributes:
        file: The database itself, for the modules that have their own tables in it.
        outgoing: Every message that was sent.
    """

    def __init__(self, path: Path) -> None:
        """Use the file at `path`, which is created with the first entry."""
        self.file = RecordFile(path)
        self.outgoing = OutgoingMessages(self.file)

    @property
    def directory(self) -> Path:
        """The client's folder, which has the record."""
        return self.file.path.parent

    def close(self) -> None:
        self.file.close()

    # Requests

    def add_assignment(self, assignment: Assignment) -> None:
        """Record an assignment; one that is assigned again replaces its earlier entry."""
        with self.file.write() as sql:
            _expire_approval(sql, assignment)
            sql.execute(
                "INSERT INTO asked (assignment, run, about, state, at) VALUES (?, ?, ?, 'working', ?) ON CONFLICT "
                "(assignment) DO UPDATE SET about = excluded.about, state = 'working', why = '', ended_at = NULL",
                (assignment.id, assignment.run, _as_recorded(assignment), utc_now()),
            )

    def set_waiting(self, assignment: str, waiting: bool) -> None:
        """Record whether the assignment with this id waits for approval, or is being worked on."""
        with self.file.write() as sql:
            sql.execute(
                "UPDATE asked SET state = ? WHERE assignment = ?", ("waiting" if waiting else "working", assignment)
            )

    def explain(self, assignment: str, why: str) -> None:
        """Record what current work waits for; empty when it continues."""
        with self.file.write() as sql:
            sql.execute("UPDATE asked SET why = ? WHERE assignment = ?", (why, assignment))
            _store_code(sql, why)

    def end_assignment(self, assignment: str, state: str, why: str = "") -> None:
        """Record the outcome of the assignment with this id: "delivered", "late", "refused" or "failed"."""
        with self.file.write() as sql:
            sql.execute(
                "UPDATE asked SET state = ?, why = ?, ended_at = ? WHERE assignment = ?",
                (state, why, utc_now(), assignment),
            )
            _store_code(sql, why)

    # Consent

    def request(self, assignment: Assignment) -> Decision:
        """Record a run's request for approval, which comes before its assignments, and return the decision so far."""
        with self.file.write() as sql:
            _expire_approval(sql, assignment)
            sql.execute(
                "INSERT OR IGNORE INTO asked (assignment, run, about, state, at) VALUES (?, ?, ?, 'waiting', ?)",
                (assignment.id, assignment.run, _as_recorded(assignment), utc_now()),
            )
        return self.consent(assignment)

    def withdraw(self, runs: Collection[str]) -> None:
        """Remove the unanswered requests of runs that have ended."""
        if not runs:
            return
        with self.file.write() as sql:
            for run in runs:
                sql.execute("DELETE FROM consent WHERE run = ? AND state = 'waiting'", (run,))
                sql.execute(
                    "UPDATE asked SET state = 'late', ended_at = ? WHERE run = ? AND state = 'waiting'",
                    (utc_now(), run),
                )

    def consent(self, assignment: Assignment) -> Decision:
        """Return the decision about this run with these settings. The first call records that one is needed."""
        inherited = self._consent_of_prepared_run(assignment)
        if inherited == "denied":
            return inherited
        with self.file.write() as sql:
            query = "SELECT terms, state FROM consent WHERE run = ? ORDER BY rowid DESC"
            for terms, state in sql.execute(query, (assignment.run,)).fetchall():
                if covers(terms, assignment, is_decided=state != "waiting"):
                    return state

            now = utc_now()
            sql.execute(
                "INSERT INTO consent (run, terms, state, asked_at, decided_at) VALUES (?, ?, ?, ?, ?)",
                (assignment.run, terms_of(assignment), inherited, now, now if inherited == "approved" else None),
            )
        return inherited

    def _consent_of_prepared_run(self, assignment: Assignment) -> Decision:
        """Return the decision about the training whose shared values an assignment computes; "waiting" for any other.

        It only counts until that training begins, for the same code, options and masks, and if its request has
        mentioned such values.
        """
        prepared = prepared_run(assignment.run) if assignment.run_kind is RunKind.SHARED else ""
        rows = self.file.read("SELECT about FROM asked WHERE run = ? ORDER BY rowid DESC LIMIT 1", prepared)
        request = self.file.parse_assignment(rows[0][0]) if rows else None
        if request is None or request.preparation is None or request.preparation.has_model or request.dp.mode != "off":
            return "waiting"

        same_fields = {"task", "task_sha256", "task_options", "args"}
        has_same_code = request.model_dump(include=same_fields) == assignment.model_dump(include=same_fields)
        has_masks = assignment.secure is not None or request.secure is None
        query = "SELECT state FROM consent WHERE run = ? AND terms = ? ORDER BY rowid DESC LIMIT 1"
        decisions = self.file.read(query, prepared, terms_of(request))
        return decisions[0][0] if decisions and has_same_code and has_masks else "waiting"

    def decide(self, run: str, decision: Literal["approved", "denied"], terms: str = "") -> None:
        """Approve or deny a run, or change an earlier decision. A denial also holds for the run's later requests.

        Args:
            run: The run's id.
            decision: The site's answer.
            terms: The digest of the terms that the person saw; by default that of the run's newest request.

        Raises:
            NotFound: The run has no request, or none with these terms.
        """
        with self.file.write() as sql:
            changed_rows = sql.execute(
                "UPDATE consent SET state = ?, decided_at = ? WHERE run = ? AND terms = coalesce(nullif(?, ''), "
                "(SELECT terms FROM consent WHERE run = ? ORDER BY asked_at DESC, rowid DESC LIMIT 1))",
                (decision, utc_now(), run, terms, run),
            ).rowcount
            if decision == "denied":
                sql.execute(
                    "UPDATE consent SET state = 'denied', decided_at = ? WHERE run = ? AND rowid > "
                    "(SELECT rowid FROM consent WHERE run = ? AND terms = ?)",
                    (utc_now(), run, run, terms),
                )
        if not changed_rows:
            raise NotFound(Why.NO_CONSENT_ASKED(run=run))

    # Own results

    def add_measurement(self, assignment: Assignment, result: Result) -> None:
        """Store how the version that an assignment started from did on this site's test data, if it was measured."""
        measured = {name: pair for name, pair in result.metrics.items() if name not in (*OF_TRAINING, *SIGNALS)}
        means = {name: total / count for name, (total, count) in measured.items() if count}
        if result.scores:  # of an evaluation, already as JSON
            figures = result.scores
        elif means:
            figures = json.dumps(means)
        else:
            return

        version = assignment.round - 1
        with self.file.write(durable=False) as sql:
            sql.execute("INSERT OR REPLACE INTO measured VALUES (?, ?, ?)", (assignment.run, version, figures))

    def first_batch_sizes(self, model: str, batch_sizes: Mapping[str, object]) -> dict[str, object]:
        """Return those with which the site has first measured the model with this SHA-256. They may be these."""
        with self.file.write(durable=False) as sql:
            sql.execute("INSERT OR IGNORE INTO measured_with VALUES (?, ?)", (model, json.dumps(batch_sizes)))
            return json.loads(
                sql.execute("SELECT batch_sizes FROM measured_with WHERE model = ?", (model,)).fetchone()[0]
            )

    def measurements(self, run: str) -> dict[int, dict[str, Any]]:
        """Return a run's figures on this site's test data, by version."""
        rows = self.file.read("SELECT version, figures FROM measured WHERE run = ?", run)
        return {version: json.loads(figures) for version, figures in rows}

    def measured_runs(self, limit: int) -> list[str]:
        """Return the runs that have such figures, the most recent one first."""
        rows = self.file.read("SELECT run FROM measured GROUP BY run ORDER BY max(rowid) DESC LIMIT ?", limit)
        return [run for (run,) in rows]

    def release(self, model: str) -> None:
        """Allow evaluations of the model with this SHA-256 to name this site's metrics, if the policy says "ask"."""
        with self.file.write() as sql:
            sql.execute("INSERT OR IGNORE INTO released VALUES (?, ?)", (model, utc_now()))

    def is_released(self, model: str) -> bool:
        return bool(self.file.read("SELECT 1 FROM released WHERE model = ?", model))

    # Reading

    def assignments(self, run: str | None = None, *, since: str = "", until: str = "9") -> list[RecordedAssignment]:
        """Return the assignments of one run or of all that arrived in [since, until), newest last.

        Times are compared as text in UTC, so a prefix such as "2026-11" will do. The defaults include all times.
        """
        query = (
            "SELECT about, state, why, data, at, ended_at FROM asked LEFT JOIN why_data USING (why) "
            "WHERE run = coalesce(?, run) AND at >= ? AND at < ? ORDER BY asked.rowid"
        )
        return [self._recorded(row) for row in self.file.read(query, run, since, until)]

    def runs(self, limit: int = 50) -> list[RunSummary]:
        """Return a summary of each run that has sent assignments to this site, the most recent one first."""
        # SQLite takes the plain columns from the row with the maximum, which is the run's newest assignment.
        query = (
            "SELECT about, state, why, data, at, ended_at, count(*), "
            "(SELECT min(b.at) FROM asked b WHERE b.run = a.run), max(a.rowid) "
            "FROM asked a LEFT JOIN why_data USING (why) GROUP BY run ORDER BY max(a.rowid) DESC LIMIT ?"
        )
        return [
            RunSummary(last=self._recorded(row), assignments=count, since=since)
            for *row, count, since, _ in self.file.read(query, limit)
        ]

    def _recorded(self, row: Sequence[Any]) -> RecordedAssignment:
        about, state, text, data, at, ended_at = row
        why = as_reason(text, data and json.loads(data))
        return RecordedAssignment(
            about=self.file.parse_assignment(about), state=state, why=why, at=at, ended_at=ended_at
        )

    def consents(self) -> list[Consent]:
        """Return all requests for approval, decided or not, newest last."""
        rows = self.file.read("SELECT run, terms, state, asked_at, decided_at FROM consent ORDER BY rowid")
        return [
            Consent(run=run, terms=terms, state=state, asked_at=asked_at, decided_at=decided_at)
            for run, terms, state, asked_at, decided_at in rows
        ]


def _as_recorded(assignment: Assignment) -> str:
    """Return an assignment as JSON, without the shared values and the result of a comparison, which may be large."""
    return assignment.model_dump_json(exclude={"preparation": {"values": True, "comparison": {"result"}}})


def _expire_approval(sql: sqlite3.Connection, assignment: Assignment) -> None:
    """Make a run ask again if it now has more rounds than at its last assignment.

    The earlier approval stays in the record, but its terms get a suffix, so that it no longer matches.
    """
    query = "SELECT json_extract(about, '$.rounds') FROM asked WHERE run = ? ORDER BY rowid DESC LIMIT 1"
    row = sql.execute(query, (assignment.run,)).fetchone()
    earlier_rounds = row[0] if row else 0
    if earlier_rounds and assignment.rounds > earlier_rounds:
        sql.execute(
            "UPDATE consent SET terms = terms || '.' || ? WHERE run = ? AND state = 'approved'",
            (earlier_rounds, assignment.run),
        )


def _store_code(sql: sqlite3.Connection, why: str) -> None:
    if data := as_reason(why).data:
        sql.execute("INSERT OR IGNORE INTO why_data VALUES (?, ?)", (why, json.dumps(data)))
