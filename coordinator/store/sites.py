"""Whether clients can work: what they report themselves, and suspensions by admins."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from sqlalchemy import and_, func, or_, select, update

from murmur.protocol.availability import REPEAT_S, Availability
from murmur.protocol.errors import Conflict, NotFound
from murmur.protocol.reasons import Reason, Why, stored

from ..core.rounds import State
from .access.audit import note
from .attempts import HELD, Key, drop_part, same_attempt
from .clients import reachable
from .sql.database import Database, Transaction
from .tables import assignment, attempt, client, profile, run

# An agent that polls this long without repeating its report has not made it: it was replaced by an earlier release,
# or the database was restored from a backup.
STALE_S = 10 * REPEAT_S
AVAILABLE = Availability()


@dataclass(frozen=True, kw_only=True, slots=True)
class Site:
    """An approved client, with all that decides whether it can work. knows: its agent's features and algorithms."""

    name: str
    contact: str
    online: bool
    tasks: Collection[str]
    knows: Collection[str]
    suspended_by: str | None
    availability: Availability


class Sites:
    def __init__(self, db: Database) -> None:
        self._db = db

    def all(self, *, reporting: bool = False) -> list[Site]:
        """The approved clients by name. reporting: only those with a report, which are usually few."""
        query = _SITES.add_columns(reachable(self._db.clock()).label("online"))
        with self._db.read() as c:
            rows = c.execute(query.where(_REPORTS) if reporting else query).all()
        return [
            Site(
                name=row.id,
                contact=row.contact or "",
                online=bool(row.online),
                tasks=row.info.get("tasks", ()),
                knows=row.info.get("knows", ()),
                suspended_by=row.suspended_by,
                availability=_availability(row),
            )
            for row in rows
        ]

    def report(self, name: str, now: Availability) -> bool:
        """Store what a client reports; returns whether it has changed."""
        mine = _SITES.where(client.c.id == name)
        with self._db.read() as c:  # most reports are repetitions, and need no write
            row = c.execute(mine).first()
        if row is None:  # revoked meanwhile
            return False
        if now == _availability(row) and (now == AVAILABLE or 0 <= self._db.clock() - row.reported_at < 2 * REPEAT_S):
            return False
        with self._db.write() as t:
            if (row := t.execute(mine).first()) is None:
                return False
            before = _availability(row)
            values = None if now == AVAILABLE else now.model_dump(mode="json")
            t.execute(update(client).where(client.c.id == name).values(availability=values, reported_at=t.now))
            _log_changes(t, name, before, now)
            for part in t.execute(_OPEN_PARTS.where(assignment.c.client == name)).all():
                if before.why(part.run) and not now.why(part.run):  # its time without progress starts now
                    t.execute(update(assignment).where(assignment.c.id == part.id).values(progress_at=t.now))
            if now.site and now.absent:
                _release(t, name, now.site.why)
        return now != before

    def suspend(self, name: str, suspended: bool, *, by: str) -> None:
        """Keep an approved client out of all rounds, or let it back in. Raises NotFound and Conflict."""
        with self._db.write() as t:
            row = t.execute(select(client.c.state, client.c.suspended_by).where(client.c.id == name)).first()
            if row is None:
                raise NotFound(Why.NO_CLIENT(client=name))
            if row.state != "active":
                raise Conflict(f"{name!r} is {row.state}: only approved clients can be suspended or reinstated")
            if suspended == (row.suspended_by is not None):
                return
            t.execute(update(client).where(client.c.id == name).values(suspended_by=by if suspended else None))
            action = "suspended" if suspended else "reinstated"
            t.append("client", client=name, state=action, by=by)
            note(t, f"client {action}", name, by=by)
            if suspended:
                _release(t, name, Why.SUSPENDED(by=by))

    def open_attempts(self) -> list[Key]:
        """The current attempts of all real runs, including paused ones."""
        query = select(attempt.c.run, attempt.c.round, attempt.c.n).join(run, run.c.id == attempt.c.run)
        with self._db.read() as c:
            rows = c.execute(query.where(attempt.c.closed_at.is_(None), run.c.simulation.is_(None)))
            return sorted(Key(*row) for row in rows)


_REPORTS = and_(
    client.c.availability.is_not(None), client.c.reported_at + STALE_S >= func.coalesce(client.c.seen_at, 0.0)
)
_SITES = (
    select(*client.c["id", "info", "suspended_by", "availability", "reported_at"], profile.c.contact)
    .add_columns(_REPORTS.label("reports"))
    .outerjoin(profile, profile.c.client == client.c.id)
    .where(client.c.state == "active")
    .order_by(client.c.id)
)
_OPEN_PARTS = (  # of which more is expected
    select(*assignment.c["id", "run", "round", "attempt"])
    .join(attempt, same_attempt())
    .where(assignment.c.state.in_(HELD), assignment.c.phase != "lost")
    .where(attempt.c.closed_at.is_(None), attempt.c.state != State.AGGREGATING)
    .where(or_(assignment.c.state != "uploaded", attempt.c.threshold > 0))
)


def _availability(row: Any) -> Availability:
    return Availability.model_validate(row.availability) if row.reports else AVAILABLE


def _release(t: Transaction, name: str, why: Reason) -> None:
    """Let the open rounds continue without a client."""
    for part in t.execute(_OPEN_PARTS.where(assignment.c.client == name)).all():
        drop_part(t, Key(part.run, part.round, part.attempt), name, why)


def _log_changes(t: Transaction, name: str, before: Availability, now: Availability) -> None:
    """Log each wait that begins or ends, once."""
    old = before.causes()
    new = now.causes()
    changed = {scope for scope in {*old, *new} if old.get(scope) != new.get(scope)}
    running = t.execute(select(run.c.id).where(run.c.id.in_(changed), run.c.state == "running")).scalars()
    for scope in sorted(changed & {"", *running}):
        facts = {"state": "waiting", **stored(new[scope])} if scope in new else {"state": "ready"}
        t.append("client", scope or None, client=name, **facts)
