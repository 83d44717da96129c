"""The privacy ledger: the cost of each sum, recorded in the transaction that makes it irrevocable."""

from collections.abc import Sequence
from dataclasses import dataclass

from sqlalchemy import and_, distinct, false, func, insert, select
from sqlalchemy import update as change

from murmur.privacy.dp.accounting import PrivacyEvent
from murmur.privacy.dp.plan import event_of
from murmur.protocol.reasons import to_json
from murmur.protocol.recipe import Recipe
from murmur.protocol.views import PrivacyView

from .attempts import Key
from .sql.database import Database, Transaction
from .tables import assignment, lost_attempt, privacy_event, round_, run, update


@dataclass(frozen=True, kw_only=True, slots=True)
class Spent:
    """A new event in a run's ledger, and the resulting total."""

    event: PrivacyEvent
    total: PrivacyView


class Ledger:
    """The privacy events of runs and their totals."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def of(self, run_id: str) -> list[PrivacyEvent]:
        """Return all privacy events of a run, including sums without a version and those that a restore has lost."""
        query = select(privacy_event.c.event).where(privacy_event.c.run == run_id)
        lost = select(func.count()).where(lost_attempt.c.run == run_id, lost_attempt.c.noisy, ~lost_attempt.c.counted)
        with self._db.read() as connection:
            events = [PrivacyEvent.from_json(row) for row in connection.scalars(query.order_by(privacy_event.c.at))]
            if lost_sums := connection.scalar(lost):
                recipe = Recipe.model_validate(connection.scalar(select(run.c.recipe).where(run.c.id == run_id)))
                events += [event_of(recipe.dp)] * lost_sums
        return events

    def rounds(self, runs: Sequence[str]) -> dict[str, dict[str, int]]:
        """Return, by run and client, the number of training rounds in which the client's update was accepted."""
        of_training_round = and_(
            round_.c.run == assignment.c.run, round_.c.n == assignment.c.round, round_.c.kind == "train"
        )
        query = (
            select(assignment.c.run, assignment.c.client, func.count(distinct(assignment.c.round)))
            .join(update, update.c.assignment == assignment.c.id)
            .join(round_, of_training_round)
            .where(assignment.c.run.in_(runs))
            .group_by(assignment.c.run, assignment.c.client)
        )
        counts: dict[str, dict[str, int]] = {}
        with self._db.read() as connection:
            for run_id, name, count in connection.execute(query):
                counts.setdefault(run_id, {})[name] = count
        return counts

    def unreported(self) -> list[str]:
        """Return the ended runs whose final epsilon, that of the PLD accountant, has not been computed yet."""
        query = select(run.c.id, run.c.epsilon).where(run.c.state != "running", run.c.epsilon.is_not(None))
        query = query.where(run.c.tallied == false())
        with self._db.read() as connection:
            return [run_id for run_id, epsilon in connection.execute(query) if epsilon["accountant"] != "pld"]

    def report(self, run_id: str, total: PrivacyView) -> None:
        """Store a run's final privacy cost."""
        with self._db.write() as transaction:
            _store_total(transaction, run_id, total)


def spend(transaction: Transaction, key: Key, spent: Spent) -> None:
    """Add an attempt's privacy event to the ledger, and store the run's new total."""
    transaction.execute(insert(privacy_event).values(**key._asdict(), event=spent.event.to_json(), at=transaction.now))
    _store_total(transaction, key.run, spent.total, round=key.round, attempt=key.attempt)


def _store_total(transaction: Transaction, run_id: str, total: PrivacyView, **round_and_attempt: int) -> None:
    """Store a run's total privacy cost in its row, and announce it in the event log."""
    with_codes = {"meaning": to_json(total.meaning), "assumptions": [*map(to_json, total.assumptions)]}
    stored = total.model_dump(mode="json") | with_codes
    transaction.execute(change(run).where(run.c.id == run_id).values(epsilon=stored))
    summary = total.model_dump(mode="json", include={"value", "delta", "unit", "accountant"})
    transaction.append_event("privacy", run_id, **summary, **round_and_attempt)
