"""What a restored coordinator has lost: attempts that began after its backup, as far as sites report them.

The number of a lost attempt is never used again, because sites join an attempt only once. Its noise counts in the run's
privacy ledger, and its masked sums are only repeated with the same members.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from sqlalchemy import Connection, Row, delete, exists, func, insert, select, update

from murmur.privacy.sum_history import update_names
from murmur.protocol.catch_up import Entry, SiteMemory, Stage, has_next_page
from murmur.protocol.reasons import Why, as_reason
from murmur.protocol.recipe import Recipe

from ..core.rounds import State
from . import tables
from .access.audit import append_audit_entry
from .attempts import Key, same_attempt
from .rounds import fail_attempt
from .run_steps import pause_run
from .site_memories import memory_row, set_memory
from .sites import set_suspended
from .sql.database import Database, Transaction
from .sql.times import utc
from .tables import assignment, attempt, bearer, client, event, lost_attempt, privacy_event, run, site_memory

BY = "coordinator"  # who pauses runs and suspends sites here, as pages and the audit log show it


@dataclass(frozen=True, kw_only=True, slots=True)
class Restored:
    """The outcome of a restore.

    Attributes:
        known_until: The time of the last event in the restored data; None if it has none.
        paused_runs: The ids of the runs that were open.
    """

    known_until: datetime | None
    paused_runs: list[str]


class Restores:
    """The restores of this coordinator, and the attempts that they have lost."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def record(self) -> Restored:
        """Record that the data was just restored from a backup, and pause all open runs."""
        with self._db.write() as transaction:
            transaction.execute(delete(bearer))  # an agent that needs a new token compares its memory first
            # A site that was online at the backup may have left since, so no round counts on it before its next poll.
            is_online = client.c.expected_at > transaction.now
            transaction.execute(update(client).where(is_online).values(expected_at=transaction.now))
            return _record_restore(transaction, by="operator", reason=Why.RESTORED())

    def compare(self, name: str, memory: SiteMemory) -> list[Entry]:
        """Take over what a site knows and this coordinator has lost, and return those entries.

        If nobody has recorded a restore, as after a snapshot of the machine was put back, this does so.
        """
        with self._db.read() as connection:  # most comparisons find nothing, and need no write
            site = memory_row(connection, name)
            if site.has_met and not site.awaited and not _lost_entries(connection, name, memory.entries):
                return []

        with self._db.write() as transaction:
            site = memory_row(transaction, name)
            lost = _lost_entries(transaction, name, memory.entries)
            unheard_of = [entry for entry in lost if _lost_row(transaction, _key_of(entry)) is None]

            # At its first comparison, a site may know work for an earlier coordinator, or from before an old restore.
            reveals_restore = bool(unheard_of) and site.has_met and not site.awaited
            if reveals_restore:
                _record_restore(transaction, by=name, reason=Why.RESTORE_NOTICED(client=name))
            follows_restore = site.awaited or reveals_restore
            if follows_restore:
                _audit_lost_work(transaction, name, unheard_of)
            if follows_restore and memory.was_refused:
                set_suspended(transaction, name, True, by=BY, reason=Why.REFUSED_SINCE_BACKUP())

            for entry in lost:
                _add_lost_entry(transaction, entry)

            if not has_next_page(memory.entries, {entry.id for entry in lost}):
                met_at = site.met_at if site.has_met else transaction.now
                set_memory(transaction, name, awaited=False, met_at=met_at)
            return lost

    def awaited(self, run_id: str, recipe: Recipe) -> list[str]:
        """Return the clients whose reports a run needs after a restore, before it selects a cohort, sorted.

        Any of them may be the only known member of a noisy sum that the restore has lost. An admin who suspends a
        client chooses to continue without its report.
        """
        if not recipe.dp.of_clients:
            return []

        started_at = select(run.c.created_at).where(run.c.id == run_id).scalar_subquery()
        query = select(client.c.id, client.c.info).join(site_memory).order_by(client.c.id)
        query = query.where(site_memory.c.awaited, site_memory.c.restored_at >= started_at)
        query = query.where(client.c.state == "active", client.c.suspended_by.is_(None))
        with_task = [row.id for row in self._db.ask(query, {}) if recipe.task in row.info.get("tasks", ())]
        return list(recipe.cohort.among(with_task))


def _record_restore(transaction: Transaction, *, by: str, reason: str) -> Restored:
    """Log a restore, pause the open runs, give up the attempts that had begun, and await the memory of every site."""
    known_until = utc(transaction.scalar(select(func.max(event.c.at))))
    details = {"until": known_until.isoformat(timespec="seconds")} if known_until else {}
    append_audit_entry(transaction, "coordinator restored", "coordinator", by=by, reason=reason, **details)
    transaction.append_event("audit", action="coordinator restored", by=by)

    for name in transaction.execute(select(client.c.id).where(client.c.state == "active")).scalars().all():
        set_memory(transaction, name, awaited=True, restored_at=transaction.now)

    open_runs = select(run.c.id).where(run.c.state == "running", run.c.simulation.is_(None)).order_by(run.c.id)
    paused_runs = list(transaction.execute(open_runs).scalars())
    for run_id in paused_runs:
        pause_run(transaction, run_id, reason, by=BY)
        current = _open_attempt(transaction, run_id)
        if current is not None and current.state != State.SELECTING:  # it may have continued after the backup
            _give_up(transaction, current)
    return Restored(known_until=known_until, paused_runs=paused_runs)


def _lost_entries(connection: Connection | Transaction, name: str, entries: Sequence[Entry]) -> list[Entry]:
    """Return the entries with which a site came further than the coordinator knows, or whose attempt is lost."""
    has_update = exists().where(tables.update.c.assignment == assignment.c.id)
    query = (
        select(*assignment.c["id", "fence"], *attempt.c["state", "reason", "reason_data"])
        .add_columns(has_update.label("has_update"))
        .join(attempt, same_attempt())
        .where(assignment.c.id.in_([_key_of(entry).assignment(name) for entry in entries]))
    )
    rows = {row.id: row for row in connection.execute(query)}
    return [entry for entry in entries if _is_lost(entry, rows.get(_key_of(entry).assignment(name)))]


def _is_lost(entry: Entry, known: Row[Any] | None) -> bool:
    """Return whether a site's entry is lost, given the coordinator's row of the same assignment."""
    if known is None or known.fence == 0:  # it was never handed out
        return True
    if as_reason(known.reason, known.reason_data).code is Why.ATTEMPT_LOST:
        return True
    if entry.stage >= Stage.DELIVERED and not known.has_update:
        return True
    return entry.stage is Stage.SUMMED and State.REVEALING.after(State(known.state))


def _add_lost_entry(transaction: Transaction, entry: Entry) -> None:
    """Store what an entry says about its attempt, and give up the open attempt if it conflicts with that."""
    key = _key_of(entry)
    row = _lost_row(transaction, key)
    if row is None:
        _add_lost_attempt(transaction, key, counted=False)

    # If the backup has the site's update, only a sum with it shows that the attempt went on.
    is_in_backup = transaction.scalar(select(exists().where(tables.update.c.assignment == entry.id)))
    may_be_released = entry.stage >= (Stage.SUMMED if is_in_backup else Stage.SENT)
    this_attempt = update(lost_attempt).filter_by(**key._asdict())
    if entry.noisy and may_be_released:
        transaction.execute(this_attempt.values(noisy=True))

    known_sums: list[list[str]] = row.sums if row else []
    members = sorted(update_names(entry.members, entry.late))
    is_new_sum = bool(members) and members not in known_sums
    if is_new_sum:
        transaction.execute(this_attempt.values(sums=[*known_sums, members]))

    current = _open_attempt(transaction, key.run)
    if current is not None and current.round == key.round:
        may_have_other_members = is_new_sum and current.state != State.SELECTING
        if current.n == key.attempt or may_have_other_members:
            _give_up(transaction, current)


def _give_up(transaction: Transaction, current: Row[Any]) -> None:
    """End an open attempt as lost, and open the next one. It does not count against `cohort.attempts`."""
    key = Key(current.run, current.round, current.n)
    if _lost_row(transaction, key) is None:
        is_counted = transaction.scalar(select(select(privacy_event).filter_by(**key._asdict()).exists()))
        _add_lost_attempt(transaction, key, counted=bool(is_counted))
    fail_attempt(transaction, key, State(current.state), Why.ATTEMPT_LOST(), retry=True, excused=True)


def _audit_lost_work(transaction: Transaction, name: str, entries: Sequence[Entry]) -> None:
    """Write to the audit log which rounds a site has reported. For a run that is lost itself, nothing else is left."""
    entries_by_run: defaultdict[str, list[Entry]] = defaultdict(list)
    for entry in entries:
        entries_by_run[entry.run].append(entry)

    for run_id, of_run in entries_by_run.items():
        rounds = [entry.round for entry in of_run]
        details = {"rounds": f"{min(rounds)}-{max(rounds)}"}
        if noisy_sums := sum(entry.noisy and entry.stage >= Stage.SENT for entry in of_run):
            details["noisy sums"] = str(noisy_sums)
        is_known = transaction.scalar(select(exists().where(run.c.id == run_id)))
        action = "lost rounds reported" if is_known else "lost run reported"
        append_audit_entry(transaction, action, run_id, by=name, **details)
        transaction.append_event("audit", run_id if is_known else None, action=action, client=name, name=run_id)


def _add_lost_attempt(transaction: Transaction, key: Key, *, counted: bool) -> None:
    transaction.execute(insert(lost_attempt).values(**key._asdict(), noisy=False, counted=counted, sums=[]))


def _lost_row(transaction: Transaction, key: Key) -> Row[Any] | None:
    return transaction.execute(select(lost_attempt).filter_by(**key._asdict())).first()


def _open_attempt(transaction: Transaction, run_id: str) -> Row[Any] | None:
    return transaction.execute(select(attempt).where(attempt.c.run == run_id, attempt.c.closed_at.is_(None))).first()


def _key_of(entry: Entry) -> Key:
    return Key(entry.run, entry.round, entry.attempt)
