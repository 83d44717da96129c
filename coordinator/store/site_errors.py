"""The texts of errors that sites have sent. They may quote data, so they are in no event and no audit entry."""

from sqlalchemy import delete, insert, select

from murmur.protocol.site_errors import SiteError

from .sql.database import Database
from .sql.times import utc
from .tables import assignment, site_error

MOST_SHOWN = 20  # of one run


class SiteErrors:
    """One text for each assignment."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def add(self, assignment_id: str, text: str) -> None:
        """Store an assignment's text, which replaces an earlier one."""
        with self._db.write() as transaction:
            transaction.execute(delete(site_error).where(site_error.c.assignment == assignment_id))
            transaction.execute(insert(site_error).values(assignment=assignment_id, text=text, sent_at=transaction.now))

    def of(self, run_id: str) -> list[SiteError]:
        """Return a run's newest texts, the newest first."""
        query = select(assignment.c.client, assignment.c.round, site_error).join_from(site_error, assignment)
        query = query.where(assignment.c.run == run_id).order_by(site_error.c.sent_at.desc()).limit(MOST_SHOWN)
        with self._db.read() as connection:
            rows = connection.execute(query).all()
        return [SiteError(client=row.client, round=row.round, text=row.text, sent_at=utc(row.sent_at)) for row in rows]
