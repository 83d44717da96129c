"""The part of the site's record that it compares with the coordinator's: see `protocol.catch_up`."""

import json
import sqlite3
from collections.abc import Collection, Sequence

from murmur.protocol.catch_up import MOST_MEMBERS, PAGE_ENTRIES, Entry, Stage
from murmur.protocol.messages import Assignment, Kind

from .record import Record
from .record_file import utc_now

RECOVERED = "missing here after a restore or a new installation, and taken from the coordinator's records"
_ANY_TERMS = "any"  # stored instead of the digest of a request's terms

# Without a row in `outcome`, a delivered update of an earlier release is assumed to be in a sum.
_STAGE = f"""max(
    coalesce(outcome.stage, CASE asked.state WHEN 'delivered' THEN {Stage.SUMMED} ELSE {Stage.JOINED} END),
    CASE WHEN asked.assignment IN (SELECT assignment FROM sent WHERE kind = 'update') THEN {Stage.SENT} ELSE 0 END
)"""
_ASSIGNMENTS = "asked LEFT JOIN outcome USING (assignment)"
_ROUND = "json_extract(about, '$.round')"
# A request for approval looks like an assignment, but the site has sent nothing for it.
_WAS_BEGUN = "(outcome.stage OR asked.assignment IN (SELECT assignment FROM sent WHERE kind IN ('advert', 'update')))"


class Memory:
    """What a site has worked on, and what it has told the coordinator of its refusals."""

    def __init__(self, record: Record) -> None:
        self._record = record

    def reach(self, assignment_id: str, stage: Stage, members: Sequence[str] = ()) -> None:
        """Note how far an assignment has come. `members` are the clients in the sum that this site helps to unmask.

        This does not wait for the disk, because the other sites of the round know the same.
        """
        with self._record.file.write(durable=False) as sql:
            _reach(sql, assignment_id, stage, members)

    def page(self, skip: int = 0) -> tuple[Entry, ...]:
        """Return a page of the site's work in rounds, the last changed first."""
        query = (
            f"SELECT about, {_STAGE}, coalesce(members, '[]') FROM {_ASSIGNMENTS} WHERE {_WAS_BEGUN} AND {_ROUND} > 0 "
            "ORDER BY coalesce(ended_at, at) DESC, asked.rowid DESC LIMIT ? OFFSET ?"
        )
        entries: list[Entry] = []
        for about, stage, members_json in self._record.file.read(query, PAGE_ENTRIES, skip):
            assignment = self._record.file.parse_assignment(about)
            members = tuple(json.loads(members_json))
            entry = Entry(
                id=assignment.id,
                run=assignment.run,
                round=assignment.round,
                attempt=assignment.attempt,
                stage=Stage(stage),
                noisy=assignment.kind is Kind.TRAIN and assignment.dp.of_clients,
                members=members,
                late={name: update for name, update in assignment.late.items() if name in members},
            )
            entries.append(entry)
        return tuple(entries)

    def lacking(self, entries: Sequence[Entry]) -> list[Entry]:
        """Return the coordinator's entries that this site does not know, or whose update it does not know as sent."""
        query = f"SELECT assignment, {_STAGE} FROM {_ASSIGNMENTS} WHERE assignment IN (SELECT value FROM json_each(?))"
        stages: dict[str, int] = dict(self._record.file.read(query, json.dumps([entry.id for entry in entries])))
        return [entry for entry in entries if stages.get(entry.id, 0) < min(entry.stage, Stage.SENT)]

    def recover(self, assignment: Assignment, stage: Stage, members: Sequence[str]) -> None:
        """Add an assignment that only the coordinator knew."""
        state = "delivered" if stage >= Stage.DELIVERED else "late"
        with self._record.file.write() as sql:
            sql.execute(
                "INSERT OR REPLACE INTO asked (assignment, run, about, state, why, at, ended_at) "
                "VALUES (?, ?, ?, ?, ?, ?, ?)",
                (assignment.id, assignment.run, assignment.model_dump_json(), state, RECOVERED, utc_now(), utc_now()),
            )
            _reach(sql, assignment.id, stage, members)

    def trained_rounds(self, run: str, *, without: Collection[str] = (), stage: Stage = Stage.DELIVERED) -> set[int]:
        """Return the rounds of a run in which a training has reached this stage, and is not lost or in `without`."""
        query = (
            f"SELECT assignment, {_ROUND} FROM {_ASSIGNMENTS} WHERE run = ? AND {_STAGE} >= {stage} "
            "AND NOT coalesce(lost, 0) AND json_extract(about, '$.kind') = 'train'"
        )
        return {
            round_n for assignment_id, round_n in self._record.file.read(query, run) if assignment_id not in without
        }

    def models_by_run(self, among: Collection[str]) -> dict[str, set[str]]:
        """Return the runs whose assignments had any of these models, each with those that it had."""
        model = "json_extract(about, '$.model')"
        query = f"SELECT DISTINCT run, {model} FROM asked WHERE {model} IN (SELECT value FROM json_each(?))"
        models: dict[str, set[str]] = {}
        for run, sha256 in self._record.file.read(query, json.dumps([*among])):
            models.setdefault(run, set()).add(sha256)
        return models

    def known_as_lost(self) -> set[str]:
        """Return the ids of the assignments that `mark_lost` has marked."""
        return {
            assignment_id for (assignment_id,) in self._record.file.read("SELECT assignment FROM outcome WHERE lost")
        }

    def mark_lost(self, entries: Sequence[Entry]) -> None:
        """Note that a restored coordinator has lost these assignments."""
        with self._record.file.write() as sql:
            for entry in entries:
                _reach(sql, entry.id, entry.stage, entry.members)
                sql.execute("UPDATE outcome SET lost = 1 WHERE assignment = ?", (entry.id,))

    def mark_found(self, entries: Sequence[Entry]) -> None:
        """Note that the coordinator knows these assignments again, because a newer backup was restored."""
        with self._record.file.write() as sql:
            sql.executemany("UPDATE outcome SET lost = 0 WHERE assignment = ?", [(entry.id,) for entry in entries])

    def assignment(self, assignment_id: str) -> Assignment:
        """Return the assignment of an entry."""
        ((about,),) = self._record.file.read("SELECT about FROM asked WHERE assignment = ?", assignment_id)
        return self._record.file.parse_assignment(about)

    def deny_unasked(self, runs: Collection[str]) -> None:
        """Deny these runs at a site whose policy does not ask for approval. `Record.decide` can still approve them."""
        with self._record.file.write() as sql:
            rows = [(run, _ANY_TERMS, utc_now(), utc_now()) for run in runs]
            sql.executemany("INSERT OR REPLACE INTO consent VALUES (?, ?, 'denied', ?, ?)", rows)

    def is_denied_unasked(self, run: str) -> bool:
        """Return whether `deny_unasked` has denied a run, and nobody has approved it since."""
        query = "SELECT 1 FROM consent WHERE run = ? AND terms = ? AND state = 'denied'"
        return bool(self._record.file.read(query, run, _ANY_TERMS))

    def deny(self, runs: Collection[str]) -> None:
        """Deny the requests of these runs, whatever their terms are."""
        with self._record.file.write() as sql:
            for run in runs:
                sql.execute(
                    "UPDATE consent SET state = 'denied', decided_at = ? WHERE run = ? AND state != 'denied'",
                    (utc_now(), run),
                )

    @property
    def report_number(self) -> int:
        """The number of the site's newest report of its refusals."""
        return int(self._get("report") or 0)

    @report_number.setter
    def report_number(self, number: int) -> None:
        self._set("report", number)

    @property
    def answer_number(self) -> int:
        """The number of the newest answer about its totals that the site has signed; 0 before the first."""
        return int(self._get("totals answer") or 0)

    @answer_number.setter
    def answer_number(self, number: int) -> None:
        self._set("totals answer", number)

    @property
    def refused_key(self) -> str:
        """The fingerprint of the key that a coordinator has refused since the last comparison; or empty."""
        return str(self._get("refused key") or "")

    @refused_key.setter
    def refused_key(self, fingerprint: str) -> None:
        if fingerprint != self.refused_key:
            self._set("refused key", fingerprint)

    def _get(self, name: str) -> int | str | None:
        rows = self._record.file.read("SELECT value FROM standing WHERE name = ?", name)
        return rows[0][0] if rows else None

    def _set(self, name: str, value: int | str) -> None:
        with self._record.file.write() as sql:
            sql.execute("INSERT OR REPLACE INTO standing VALUES (?, ?)", (name, value))


def _reach(sql: sqlite3.Connection, assignment_id: str, stage: Stage, members: Sequence[str]) -> None:
    """Raise an assignment's stage. A row that has reached it already stays as it is."""
    names = sorted(members) if len(members) <= MOST_MEMBERS else []
    sql.execute(
        "INSERT INTO outcome (assignment, stage, members) VALUES (?, ?, ?) ON CONFLICT (assignment) "
        "DO UPDATE SET stage = excluded.stage, members = excluded.members WHERE excluded.stage > stage",
        (assignment_id, int(stage), json.dumps(names)),
    )
