"""Whether clients can work: what they report themselves, and suspensions by admins."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy import and_, bindparam, func, or_, select, update

from murmur.protocol.availability import REPEAT_S, Availability
from murmur.protocol.encoding import fingerprint
from murmur.protocol.errors import Conflict, NotFound
from murmur.protocol.messages import AnnouncedPolicy
from murmur.protocol.reasons import Reason, Why, reason_fields
from murmur.protocol.version import PROTOCOL_VERSION, protocol_of

from ..core.rounds import State
from .access.audit import append_audit_entry
from .attempts import HELD, Key, drop_part, in_attempt, same_attempt
from .clients import reachable
from .late_work import end_late_work
from .sql.database import Database, Transaction
from .tables import assignment, attempt, client, invitation, profile, run

# An agent that polls this long without repeating its report has not made it: the database was restored from a backup.
STALE_S = 10 * REPEAT_S
AVAILABLE = Availability()


@dataclass(frozen=True, kw_only=True, slots=True)
class Site:
    """An approved client, with everything that decides whether it can work.

    Attributes:
        protocol: The protocol version of its agent.
        algorithms: As in `AgentInfo`.
        suspended_by: The admin who keeps it out of all rounds, or None.
        availability: What the site itself reports.
        apps: The `AppRun` of each task that is a Flower app, as JSON.
    """

    name: str
    contact: str
    online: bool
    tasks: Collection[str]
    suspended_by: str | None
    availability: Availability
    public_key: bytes = b""
    protocol: int = PROTOCOL_VERSION
    policy: AnnouncedPolicy = field(default_factory=AnnouncedPolicy)
    algorithms: Mapping[str, str] = field(default_factory=dict[str, str])
    apps: Mapping[str, Any] = field(default_factory=dict[str, Any])


@dataclass(frozen=True, kw_only=True, slots=True)
class Unapproved:
    """A client that can take part in no run, and why."""

    name: str
    contact: str
    tasks: Collection[str]
    why: Reason


_IS_SUSPENDED = select(client.c.id).where(client.c.id == bindparam("name"), client.c.suspended_by.is_not(None))


class Sites:
    """The availability of approved clients."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def all(self, *, reporting: bool = False) -> list[Site]:
        """Return the approved clients, ordered by name.

        Args:
            reporting: Return only those with a current report of their availability, which are usually few.
        """
        # A client that timed out in a round counts as offline until its next heartbeat.
        query = _SITES.add_columns(reachable(self._db.clock()).label("online"))
        if reporting:
            query = query.where(_HAS_CURRENT_REPORT)
        with self._db.read() as connection:
            rows = connection.execute(query).all()
        return [
            Site(
                name=row.id,
                contact=row.contact or "",
                online=bool(row.online),
                tasks=row.info.get("tasks", ()),
                protocol=protocol_of(row.info),
                policy=AnnouncedPolicy.in_info(row.info),
                algorithms=row.info.get("algorithms", {}),
                suspended_by=row.suspended_by,
                availability=_availability_of(row),
                public_key=row.public_key,
                apps=row.info.get("apps", {}),
            )
            for row in rows
        ]

    def unapproved(self) -> list[Unapproved]:
        """Return the clients that are invited, pending or revoked, ordered by name."""
        enrolled = select(client.c.id, client.c.state, client.c.info).where(client.c.state != "active")
        is_open = (invitation.c.used_at.is_(None), invitation.c.expires_at > self._db.clock())
        with self._db.read() as connection:
            rows = {row.id: row for row in connection.execute(enrolled)}
            invited = set(connection.scalars(select(invitation.c.name).where(*is_open)))
            contacts = {row.client: row.contact for row in connection.execute(select(profile))}

        sites: list[Unapproved] = []
        for name in sorted({*rows, *invited}):
            tasks = rows[name].info.get("tasks", ()) if name in rows else ()
            if name in invited:  # a revoked client may be invited again
                why = Why.NOT_ENROLLED()
            else:
                why = Why.REVOKED() if rows[name].state == "revoked" else Why.NOT_APPROVED()
            sites.append(Unapproved(name=name, contact=contacts.get(name, ""), tasks=tasks, why=why))
        return sites

    def report(self, name: str, availability: Availability) -> bool:
        """Store the availability that a client reports, and return whether it has changed.

        A change is logged. If the site has given up its current work, the open rounds stop waiting for it.
        """
        this_site = _SITES.where(client.c.id == name)
        with self._db.read() as connection:  # most reports are repetitions, and need no write
            row = connection.execute(this_site).first()
        if row is None:  # revoked meanwhile
            return False
        if availability == _availability_of(row):
            # A repeated restriction is written again now and then, because it would otherwise become stale.
            needs_no_refresh = availability == AVAILABLE or 0 <= self._db.clock() - row.reported_at < 2 * REPEAT_S
            if needs_no_refresh:
                return False

        with self._db.write() as transaction:
            row = transaction.execute(this_site).first()
            if row is None:
                return False
            before = _availability_of(row)
            values = None if availability == AVAILABLE else availability.model_dump(mode="json")
            transaction.execute(
                update(client).where(client.c.id == name).values(availability=values, reported_at=transaction.now)
            )
            _log_changes(transaction, name, before, availability)

            for part in transaction.execute(_OPEN_PARTS.where(assignment.c.client == name)).all():
                wait_has_ended = before.why(part.run) and not availability.why(part.run)
                if wait_has_ended:  # its time without progress starts now
                    transaction.execute(
                        update(assignment).where(assignment.c.id == part.id).values(progress_at=transaction.now)
                    )

            _drop_if_unable(transaction, name, availability)
        return availability != before

    def suspend(self, name: str, suspended: bool, *, by: str) -> None:
        """Keep an approved client out of all rounds, including the open ones, or let it back in.

        Raises:
            NotFound: There is no such client.
            Conflict: It is not approved.
        """
        with self._db.write() as transaction:
            row = transaction.execute(select(client.c.state).where(client.c.id == name)).first()
            if row is None:
                raise NotFound(Why.NO_CLIENT(client=name))
            if row.state != "active":
                raise Conflict(f"{name!r} is {row.state}: only approved clients can be suspended or reinstated")
            set_suspended(transaction, name, suspended, by=by)

    def is_suspended(self, name: str) -> bool:
        return bool(self._db.ask(_IS_SUSPENDED, {"name": name}))

    def is_any_online_since(self, since: float, *, but: Collection[str]) -> bool:
        """Return whether another site than these has been online from that time until now."""
        is_steady = (client.c.online_at <= since, client.c.expected_at > self._db.clock())
        return bool(self._db.ask(select(client.c.id).where(*is_steady, client.c.id.not_in(but)).limit(1), {}))

    def open_attempts(self) -> list[Key]:
        """Return the current attempts of all real runs, including paused ones."""
        query = select(attempt.c.run, attempt.c.round, attempt.c.n).join(run, run.c.id == attempt.c.run)
        with self._db.read() as connection:
            rows = connection.execute(query.where(attempt.c.closed_at.is_(None), run.c.simulation.is_(None)))
            return sorted(Key(*row) for row in rows)


_HAS_CURRENT_REPORT = and_(  # the client has reported a restriction, and that report is not stale
    client.c.availability.is_not(None), client.c.reported_at + STALE_S >= func.coalesce(client.c.seen_at, 0.0)
)
_SITES = (
    select(*client.c["id", "public_key", "info", "suspended_by", "availability", "reported_at"], profile.c.contact)
    .add_columns(_HAS_CURRENT_REPORT.label("reports"))
    .outerjoin(profile, profile.c.client == client.c.id)
    .where(client.c.state == "active")
    .order_by(client.c.id)
)
_OPEN_PARTS = (  # assignments from which more is expected; in a masked round, that is so even after the upload
    select(*assignment.c["id", "run", "round", "attempt"])
    .join(attempt, same_attempt())
    .where(assignment.c.state.in_(HELD), assignment.c.phase != "lost")
    .where(attempt.c.closed_at.is_(None), attempt.c.state != State.AGGREGATING)
    .where(or_(assignment.c.state != "uploaded", attempt.c.threshold > 0))
    .order_by(assignment.c.id)
)


def set_suspended(transaction: Transaction, name: str, suspended: bool, *, by: str, reason: str = "") -> None:
    """Suspend or reinstate a client, unless it already is. The audit log gets the `reason`, if there is one."""
    must_change = client.c.suspended_by.is_(None) if suspended else client.c.suspended_by.is_not(None)
    change = update(client).where(client.c.id == name, must_change).values(suspended_by=by if suspended else None)
    if not transaction.execute(change).rowcount:
        return

    action = "suspended" if suspended else "reinstated"
    details = {"reason": reason} if reason else {}
    transaction.append_event("client", client=name, state=action, by=by)
    append_audit_entry(transaction, f"client {action}", name, by=by, **details)
    if suspended:
        _drop_from_open_rounds(transaction, name, Why.SUSPENDED(by=by))


def drop_departed(transaction: Transaction, key: Key) -> None:
    """Drop the clients of a new cohort that have left since it was drawn, as if they had left a moment later."""
    restricted_members = (
        select(client.c.id, client.c.suspended_by, client.c.availability, _HAS_CURRENT_REPORT.label("reports"))
        .join(assignment, assignment.c.client == client.c.id)
        .where(*in_attempt(key), or_(client.c.suspended_by.is_not(None), _HAS_CURRENT_REPORT))
        .order_by(client.c.id)
    )
    for row in transaction.execute(restricted_members).all():
        if row.suspended_by:
            _drop_from_open_rounds(transaction, row.id, Why.SUSPENDED(by=row.suspended_by))
        _drop_if_unable(transaction, row.id, _availability_of(row))


def _availability_of(row: Any) -> Availability:
    return Availability.model_validate(row.availability) if row.reports else AVAILABLE


def _drop_if_unable(transaction: Transaction, name: str, availability: Availability) -> None:
    """Drop a client from the open rounds that it has given up, by its own report."""
    if availability.site and availability.takes_no_work:
        _drop_from_open_rounds(transaction, name, availability.site.why)
        if availability.site.why.code is not Why.AGENT_SHUT_DOWN:  # the next agent continues it
            end_late_work(transaction, availability.site.why, assignment.c.client == name)
    if availability.unconfirmed:
        _drop_from_rounds_with_new_keys(transaction, name, availability)


def _drop_from_open_rounds(transaction: Transaction, name: str, why: Reason) -> None:
    """Let the open rounds continue without a client."""
    for part in transaction.execute(_OPEN_PARTS.where(assignment.c.client == name)).all():
        drop_part(transaction, Key(part.run, part.round, part.attempt), name, why)


def _drop_from_rounds_with_new_keys(transaction: Transaction, name: str, availability: Availability) -> None:
    """Let the masked rounds continue without a client that has not confirmed the key of one of their clients."""
    for part in transaction.execute(_OPEN_PARTS.where(assignment.c.client == name, attempt.c.threshold > 0)).all():
        key = Key(part.run, part.round, part.attempt)
        peers = select(client.c.id, client.c.public_key).join(assignment, assignment.c.client == client.c.id)
        peers = peers.where(*in_attempt(key), client.c.id.in_(list(availability.unconfirmed)))
        for peer, public_key in transaction.execute(peers).all():
            if availability.unconfirmed[peer] == fingerprint(public_key):
                drop_part(transaction, key, name, Why.KEY_TO_CONFIRM(client=peer))
                # It has not timed out. If it seemed so, the next attempt would have the new sites instead of this one.
                transaction.execute(update(client).where(client.c.id == name).values(seen_at=transaction.now))
                break


def _log_changes(transaction: Transaction, name: str, before: Availability, after: Availability) -> None:
    """Log each wait that begins, ends or gets another cause, once.

    The scope of a wait is a run's id, or "" for the whole site. Waits for runs that are not running are not logged.
    """
    old_causes = before.causes()
    new_causes = after.causes()
    changed = {scope for scope in {*old_causes, *new_causes} if old_causes.get(scope) != new_causes.get(scope)}
    running = transaction.execute(select(run.c.id).where(run.c.id.in_(changed), run.c.state == "running")).scalars()
    for scope in sorted(changed & {"", *running}):
        facts = {"state": "waiting", **reason_fields(new_causes[scope])} if scope in new_causes else {"state": "ready"}
        transaction.append_event("client", scope or None, client=name, **facts)
