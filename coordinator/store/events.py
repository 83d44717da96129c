"""The event log, the source of all live updates; transactions append to it directly."""

from __future__ import annotations

from sqlalchemy import func, select

from murmur.protocol.views import EventView

from .sql.database import Database
from .sql.times import utc
from .tables import event


class Events:
    def __init__(self, db: Database) -> None:
        self._db = db

    def sink(self, name: str, why: str, /, *, rejected: bool = False) -> None:
        """Log that a sink fails, and why; or that it works again, if `why` is empty.

        rejected: it accepts other events and will never accept this one.
        """
        state = "rejected" if rejected else "failed" if why else "working"
        with self._db.write() as t:
            t.append("sink", sink=name, state=state, reason=why)

    def dismiss_alerts(self, *, by: str) -> None:
        """Mark the earlier events as seen."""
        with self._db.write() as t:
            t.append("audit", action="alerts dismissed", by=by)

    def since(self, after: int, run: str | None = None, limit: int = 500) -> list[EventView]:
        """Events with an id above `after`, oldest first."""
        query = select(event).where(event.c.id > after).order_by(event.c.id).limit(limit)
        return self._views(query if run is None else query.where(event.c.run == run))

    def recent(self, run: str | None = None, limit: int = 100) -> list[EventView]:
        """The newest events, newest last."""
        query = select(event).order_by(event.c.id.desc()).limit(limit)
        return self._views(query if run is None else query.where(event.c.run == run))[::-1]

    def newest(self) -> int:
        with self._db.read() as c:
            return c.scalar(select(func.max(event.c.id))) or 0

    def _views(self, query) -> list[EventView]:  # pyright: ignore[reportMissingParameterType]
        with self._db.read() as c:
            rows = c.execute(query).mappings().all()
        return [EventView(id=r["id"], at=utc(r["at"]), run=r["run"], kind=r["kind"], data=r["data"]) for r in rows]
