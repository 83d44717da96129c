"""Sums by client over all runs: assignments that were done or lost, and privacy that was spent.

Ended runs don't change, so each is added to the table `tally` once, and subtracted if it is resumed. A reader adds
only the other runs to that.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from sqlalchemy import (
    ColumnElement,
    Float,
    Select,
    and_,
    case,
    cast,
    false,
    func,
    insert,
    literal,
    or_,
    select,
    union_all,
    update,
)

from murmur.protocol.views.budgets import OwnerBudget

from . import tables
from .attempts import AT_FAULT
from .sql.database import Database, Transaction
from .tables import assignment, round_, run, tally

BATCH_RUNS = 50  # runs in one transaction
Query = Select[*tuple[Any, ...]]
Sums = dict[str, dict[str, float]]  # by client and name


class Tallies:
    """Reads the sums of each client, and adds ended runs to them."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def assignments(self) -> dict[str, tuple[int, int]]:
        """Return, by client, how many of its updates arrived and how many assignments it lost."""
        sums_by_client = self._plus_stored(_assignment_sums(_NOT_TALLIED))
        return {client: (int(sums["done"]), int(sums["lost"])) for client, sums in sums_by_client.items()}

    def owners(self) -> list[OwnerBudget]:
        """Return the privacy spent over all runs for each client whose updates were accepted, ordered by name."""
        sums_by_client = self._plus_stored(_privacy_sums(_NOT_TALLIED))
        return [
            OwnerBudget(
                client=client,
                epsilon=None if sums["infinite"] else sums["epsilon"],
                delta=sums["delta"],
                counted=int(sums["counted"]),
                unbounded=int(sums["unbounded"]),
                local=int(sums["local"]),
            )
            for client, sums in sorted(sums_by_client.items())
        ]

    def add_ended(self) -> bool:
        """Add a batch of ended runs whose epsilon is final to the stored sums, and return whether any were added.

        The sums are computed without the write lock, so the write first checks that the runs have not changed.
        """
        # During a run, the accountant is "rdp". Afterwards, the tighter "pld" replaces its epsilon.
        epsilon_is_final = or_(run.c.epsilon.is_(None), run.c.epsilon["accountant"].as_string() == "pld")
        ended_runs = select(run.c.id).where(_NOT_TALLIED, run.c.state != "running", epsilon_is_final).limit(BATCH_RUNS)
        with self._db.read() as connection:
            ids = connection.scalars(ended_runs).all()
            if not ids:
                return False
            in_batch = run.c.id.in_(ids)
            states = select(run.c.id, run.c.state, run.c.finished_at, run.c.tallied).where(in_batch).order_by(run.c.id)
            states_before = connection.execute(states).all()
            sums = connection.execute(_sums_of(in_batch)).all()

        with self._db.write() as transaction:
            has_changed = transaction.execute(states).all() != states_before
            if has_changed or any(row.tallied or row.state == "running" for row in states_before):
                return False  # another process was faster, or a run was resumed
            transaction.execute(update(run).where(in_batch).values(tallied=True))
            _add_to_tally(transaction, sums, sign=1)
        return True

    def _plus_stored(self, untallied_sums: Query) -> Sums:
        """Return these sums plus the stored ones. One statement reads both, since a run may be tallied between two."""
        stored_sums = select(tally).where(tally.c.name.in_(untallied_sums.selected_columns.keys()))
        totals: Sums = {}
        with self._db.read() as connection:
            for client, name, value in connection.execute(union_all(*_as_tally_rows(untallied_sums), stored_sums)):
                if value:
                    totals.setdefault(client, defaultdict(float))[name] += value
        return totals


def subtract_run(transaction: Transaction, run_id: str) -> None:
    """Subtract a run that continues from the stored sums, if it was added to them."""
    unmark = update(run).where(run.c.id == run_id, run.c.tallied).values(tallied=False)
    was_tallied = transaction.execute(unmark).rowcount
    if was_tallied:
        sums = transaction.execute(_sums_of(run.c.id == run_id)).all()
        _add_to_tally(transaction, sums, sign=-1)


_NOT_TALLIED = run.c.tallied == false()


def _sums_of(runs: ColumnElement[bool]) -> Any:
    """Return a query for all sums over the matching runs, as rows of (client, name, value)."""
    return union_all(*_as_tally_rows(_assignment_sums(runs)), *_as_tally_rows(_privacy_sums(runs)))


def _add_to_tally(transaction: Transaction, rows: Sequence[Any], sign: int) -> None:
    """Add rows of (client, name, value) to the table `tally`, or subtract them if `sign` is -1."""
    for client, name, value in rows:
        if not value:
            continue
        existing = update(tally).where(tally.c.client == client, tally.c.name == name)
        if not transaction.execute(existing.values(value=tally.c.value + sign * value)).rowcount:
            transaction.execute(insert(tally).values(client=client, name=name, value=sign * value))


def _as_tally_rows(sums: Query) -> list[Query]:
    """Split a query with a column for each sum into one query per sum, for rows of (client, name, value)."""
    client, *columns = sums.cte().c
    return [select(client, literal(column.name), cast(column, Float).label("value")) for column in columns]


def _count_where(*conditions: ColumnElement[bool]) -> ColumnElement[int]:
    return func.sum(case((and_(*conditions), 1), else_=0))


def _assignment_sums(runs: ColumnElement[bool]) -> Query:
    """Return a query for each client's numbers of `done` and `lost` assignments in the matching runs.

    An assignment is lost if it failed, or was dropped through the client's fault, which excludes being late or excused.
    Round 0, in which one client creates the first model, does not count.
    """
    in_runs = (assignment.c.run.in_(select(run.c.id).where(runs)), assignment.c.round > 0)
    state = assignment.c.state
    done = _count_where(state.in_(("uploaded", "counted")))

    # If several clients failed and none delivered, the recipe was wrong, not a client.
    attempt_key = (assignment.c.run, assignment.c.round, assignment.c.attempt)
    attempts = select(*attempt_key).where(*in_runs).group_by(*attempt_key)
    doomed_attempts = attempts.having(done == 0, _count_where(state == "failed") > 1).subquery()
    in_doomed_attempt = and_(*(column == doomed_attempts.c[column.name] for column in attempt_key))
    lost = _count_where(state == "failed", doomed_attempts.c.run.is_(None)) + _count_where(state == "dropped", AT_FAULT)

    return (
        select(assignment.c.client, done.label("done"), lost.label("lost"))
        .where(*in_runs)
        .outerjoin(doomed_attempts, in_doomed_attempt)
        .group_by(assignment.c.client)
    )


def _privacy_sums(runs: ColumnElement[bool]) -> Query:
    """Return a query for each client's privacy cost over the matching runs that accepted a training update from it.

    `epsilon` and `delta` are sums over the runs that protect whole clients, by basic composition (Dwork and Roth 2014,
    "The Algorithmic Foundations of Differential Privacy"). The other columns are numbers of runs: `counted` for these
    runs, `infinite` for those of them without a finite epsilon, `unbounded` for runs without differential privacy, and
    `local` for runs with local differential privacy, which the client accounts for itself.
    """
    of_training_round = and_(
        round_.c.run == assignment.c.run, round_.c.n == assignment.c.round, round_.c.kind == "train"
    )
    participations = (
        select(assignment.c.run, assignment.c.client)
        .distinct()
        .join(tables.update)
        .join(round_, of_training_round)
        .where(assignment.c.run.in_(select(run.c.id).where(runs)))
        .subquery()
    )

    protects_clients = run.c.epsilon["unit"].as_string() == "client"
    epsilon = run.c.epsilon["value"].as_float()
    query = select(
        participations.c.client,
        func.sum(case((protects_clients, epsilon))).label("epsilon"),
        func.sum(case((protects_clients, run.c.epsilon["delta"].as_float()))).label("delta"),
        _count_where(protects_clients).label("counted"),
        _count_where(protects_clients, epsilon.is_(None)).label("infinite"),
        _count_where(~run.c.dp).label("unbounded"),
        _count_where(run.c.recipe["dp", "mode"].as_string() == "local").label("local"),
    )
    return query.join_from(participations, run, run.c.id == participations.c.run).group_by(participations.c.client)
