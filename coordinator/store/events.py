"""The event log, the source of all live updates; transactions append to it directly."""

from typing import Any

from sqlalchemy import Select, func, select

from murmur.protocol.views import EventView

from .sql.database import Database
from .sql.times import utc
from .tables import event

_DISMISSED = "alerts dismissed"


class Events:
    """Reads the event log, and appends the events that have no transaction of their own."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def sink(self, name: str, why: str, /, *, rejected: bool = False) -> None:
        """Log that a sink fails, and why; or that it works again, if `why` is empty.

        `rejected` means that the sink accepts other events but will never accept this one.
        """
        if rejected:
            state = "rejected"
        elif why:
            state = "failed"
        else:
            state = "working"
        with self._db.write() as transaction:
            transaction.append_event("sink", sink=name, state=state, reason=why)

    def dismiss_alerts(self, *, by: str) -> None:
        """Mark the earlier events as seen."""
        with self._db.write() as transaction:
            transaction.append_event("audit", action=_DISMISSED, by=by)

    def since(self, after: int, run: str | None = None, limit: int = 500) -> list[EventView]:
        """Return the events with an id above `after`, oldest first."""
        query = select(event).where(event.c.id > after).order_by(event.c.id).limit(limit)
        if run is not None:
            query = query.where(event.c.run == run)
        return self._read_views(query)

    def last_dismissal(self) -> EventView | None:
        """Return the event with which the alerts were last dismissed, if any."""
        is_dismissal = event.c.run.is_(None), event.c.kind == "audit", event.c.data["action"].as_string() == _DISMISSED
        newest = self._read_views(select(event).where(*is_dismissal).order_by(event.c.id.desc()).limit(1))
        return newest[0] if newest else None

    def recent(self, run: str | None = None, limit: int = 100, before: int = 0) -> list[EventView]:
        """Return the newest events, newest last. With `before`, only those with a lower id count."""
        query = select(event).order_by(event.c.id.desc()).limit(limit)
        if before:
            query = query.where(event.c.id < before)
        if run is not None:
            query = query.where(event.c.run == run)
        return self._read_views(query)[::-1]

    def newest(self) -> int:
        """Return the id of the newest event; 0 if there is none."""
        with self._db.read() as connection:
            return connection.scalar(select(func.max(event.c.id))) or 0

    def _read_views(self, query: Select[Any]) -> list[EventView]:
        with self._db.read() as connection:
            rows = connection.execute(query).mappings().all()
        return [
            EventView(id=row["id"], at=utc(row["at"]), run=row["run"], kind=row["kind"], data=row["data"])
            for row in rows
        ]
