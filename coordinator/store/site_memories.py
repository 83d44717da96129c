"""What the coordinator remembers for each site, so that a restored or reinstalled site can catch up."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from sqlalchemy import Connection, and_, delete, exists, insert, or_, select, true, union_all, update

from murmur.protocol.availability import MOST_RUNS, Availability
from murmur.protocol.catch_up import PAGE_ENTRIES, CoordinatorMemory, Entry, PastAssignment, Stage
from murmur.protocol.errors import NotFound
from murmur.protocol.reasons import Why, as_reason

from . import tables
from .attempts import Key
from .sql.database import Database, Transaction
from .tables import assignment, attempt, client, lost_assignment, lost_attempt, site_memory


class MemoryRow(NamedTuple):
    """A client's row of the table `site_memory`, which explains the columns. The defaults stand for a missing row."""

    met_at: float | None = None
    awaited: bool = False
    report: int = 0
    denied: Sequence[str] = ()
    stopped: bool = False

    @property
    def has_met(self) -> bool:
        return self.met_at is not None


class SiteMemories:
    """The work and the refusals of each site."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def page(self, name: str, skip: int) -> CoordinatorMemory:
        """Return a site's refusals and a page of its work, newest first, after the `skip` newest entries.

        The work includes assignments that a round stopped waiting for, because the site may have sent an update late.
        """
        has_update = exists().where(tables.update.c.assignment == assignment.c.id)
        was_dropped = and_(assignment.c.state == "dropped", assignment.c.fence > 0)
        known = select(*assignment.c["id", "run", "round", "attempt", "offered_at"], has_update.label("has_update"))
        known = known.where(assignment.c.client == name, assignment.c.round > 0, or_(has_update, was_dropped))
        returned = select(*lost_assignment.c["id", "run", "round", "attempt", "returned_at"], true())
        work = union_all(known, returned.where(lost_assignment.c.client == name)).subquery()
        query = select(work).order_by(work.c.offered_at.desc(), work.c.id).offset(skip).limit(PAGE_ENTRIES)
        with self._db.read() as connection:
            rows = connection.execute(query).all()
            site = memory_row(connection, name)

        entries = tuple(
            Entry(
                id=row.id,
                run=row.run,
                round=row.round,
                attempt=row.attempt,
                stage=Stage.DELIVERED if row.has_update else Stage.JOINED,
            )
            for row in rows
        )
        inherited = tuple(row.id for row in rows if site.met_at is None or row.offered_at < site.met_at)
        return CoordinatorMemory(
            entries=entries, inherited=inherited, report=site.report, denied=tuple(site.denied), stopped=site.stopped
        )

    def take_back(self, name: str, past: PastAssignment) -> None:
        """Store a lost assignment that its site has sent, once. Raises NotFound if it is none."""
        about = past.assignment
        key = Key(about.run, about.round, about.attempt)
        if self.returned(name, about.id):
            return

        with self._db.write() as transaction:
            is_own = about.id == key.assignment(name) and max(key.round, key.attempt) < 1 << 31
            if not is_own or not transaction.execute(select(lost_attempt).filter_by(**key._asdict())).first():
                raise NotFound(f"{about.id!r} is no lost assignment of this client")
            row = {"id": about.id, "client": name, "returned_at": transaction.now, "past": past.model_dump(mode="json")}
            transaction.execute(delete(lost_assignment).where(lost_assignment.c.id == about.id))
            transaction.execute(insert(lost_assignment).values(**row, **key._asdict()))

    def returned(self, name: str, assignment_id: str) -> PastAssignment | None:
        """Return what `take_back` has stored for this client's assignment, or None."""
        rows = self._db.ask(select(lost_assignment.c.past).filter_by(id=assignment_id, client=name), {})
        return PastAssignment.model_validate(rows[0].past) if rows else None

    def was_final_evaluation(self, key: Key) -> bool:
        """Return whether an attempt only measured the model, before its run got more rounds."""
        query = select(attempt.c.reason, attempt.c.reason_data).filter_by(run=key.run, round=key.round, n=key.attempt)
        return any(as_reason(*row).code is Why.MORE_ROUNDS for row in self._db.ask(query, {}))

    def keep_refusals(self, name: str, availability: Availability, report: int) -> None:
        """Remember the refusals in a site's report with this number, unless a newer one is known.

        A denial is kept after its run has ended, because the run may be resumed.
        """
        with self._db.read() as connection:  # most reports are repetitions, and need no write
            if report <= memory_row(connection, name).report:
                return

        decisions = availability.decisions or {}
        with self._db.write() as transaction:
            site = memory_row(transaction, name)
            if report > site.report:
                denied = [run for run in site.denied if decisions.get(run, "waiting") == "waiting"]
                denied += [run for run, decision in decisions.items() if decision == "denied"]
                set_memory(transaction, name, report=report, denied=denied[-MOST_RUNS:], stopped=availability.stopped)


def memory_row(connection: Connection | Transaction, name: str) -> MemoryRow:
    """Return what is remembered for a client. One that has enrolled again has not met the coordinator yet."""
    query = select(site_memory, client.c.created_at).join(client).where(client.c.id == name)
    row = connection.execute(query).first()
    if row is None:
        return MemoryRow()
    has_met = row.met_at is not None and row.met_at >= row.created_at
    return MemoryRow(row.met_at if has_met else None, row.awaited, row.report, row.denied, row.stopped)


def set_memory(transaction: Transaction, name: str, **values: Any) -> None:
    """Change columns of a client's row, which is created if necessary."""
    if not transaction.execute(update(site_memory).where(site_memory.c.client == name).values(values)).rowcount:
        transaction.execute(insert(site_memory).values(client=name, **MemoryRow()._asdict() | values))
