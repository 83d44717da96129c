"""The comparison of a run with training alone.

Only a process that has the data of all sites can make one: a simulation, `murmur up`, or the demo. It writes to the
database itself. No route accepts a comparison, because those of real sites stay there.
"""

from sqlalchemy import select, update

from murmur.protocol.evaluation.baseline_values import BaselineValues

from .sql.database import Database
from .tables import run


class RunBaselines:
    """At most one comparison for each run."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def add(self, run_id: str, values: BaselineValues) -> None:
        """Store a run's comparison, with an event for its open pages."""
        with self._db.write() as transaction:
            transaction.execute(update(run).where(run.c.id == run_id).values(baselines=values.model_dump()))
            transaction.append_event("baselines", run_id)

    def of(self, run_id: str) -> BaselineValues | None:
        with self._db.read() as connection:
            stored = connection.scalar(select(run.c.baselines).where(run.c.id == run_id))
        return BaselineValues.model_validate(stored) if stored else None
