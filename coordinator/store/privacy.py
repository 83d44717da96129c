"""The privacy ledger: the cost of each sum, recorded in the transaction that makes it irrevocable."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from sqlalchemy import and_, distinct, false, func, insert, select
from sqlalchemy import update as change

from murmur.privacy.dp.accounting import PrivacyEvent
from murmur.protocol.views import PrivacyView

from .attempts import Key
from .sql.database import Database, Transaction
from .tables import assignment, privacy_event, round_, run, update


@dataclass(frozen=True, kw_only=True, slots=True)
class Spent:
    """A new event in a run's ledger, and the resulting total."""

    event: PrivacyEvent
    total: PrivacyView


class Ledger:
    def __init__(self, db: Database) -> None:
        self._db = db

    def of(self, run_id: str) -> list[PrivacyEvent]:
        """All privacy events of a run, including sums without a version."""
        query = select(privacy_event.c.event).where(privacy_event.c.run == run_id)
        with self._db.read() as c:
            return [PrivacyEvent.from_json(row) for row in c.scalars(query.order_by(privacy_event.c.at))]

    def rounds(self, runs: Sequence[str]) -> dict[str, dict[str, int]]:
        """Number of training rounds by run and client in which the client's update was accepted."""
        of_round = and_(round_.c.run == assignment.c.run, round_.c.n == assignment.c.round, round_.c.kind == "train")
        query = select(assignment.c.run, assignment.c.client, func.count(distinct(assignment.c.round)))
        query = query.join(update, update.c.assignment == assignment.c.id).join(round_, of_round)
        query = query.where(assignment.c.run.in_(runs))
        found: dict[str, dict[str, int]] = {}
        with self._db.read() as c:
            for run_id, name, count in c.execute(query.group_by(assignment.c.run, assignment.c.client)):
                found.setdefault(run_id, {})[name] = count
        return found

    def unreported(self) -> list[str]:
        """Ended runs whose final epsilon has not been computed yet."""
        query = select(run.c.id, run.c.epsilon).where(run.c.state != "running", run.c.epsilon.is_not(None))
        query = query.where(run.c.tallied == false())
        with self._db.read() as c:
            return [name for name, shown in c.execute(query) if shown["accountant"] != "pld"]

    def report(self, run_id: str, total: PrivacyView) -> None:
        """Store a run's final privacy cost."""
        with self._db.write() as t:
            _show(t, run_id, total)


def spend(t: Transaction, key: Key, spent: Spent) -> None:
    t.execute(insert(privacy_event).values(**key._asdict(), event=spent.event.to_json(), at=t.now))
    _show(t, key.run, spent.total, round=key.round, attempt=key.attempt)


def _show(t: Transaction, run_id: str, total: PrivacyView, **where: int) -> None:
    t.execute(change(run).where(run.c.id == run_id).values(epsilon=total.model_dump(mode="json")))
    told = total.model_dump(mode="json", include={"value", "delta", "unit", "accountant"})
    t.append("privacy", run_id, **told, **where)
