"""Sums by client over all runs: assignments that were done or lost, and privacy that was spent.

Ended runs don't change, so each is added to the table `tally` once, and taken back if it is resumed. A reader adds
only the other runs to that.
"""

from __future__ import annotations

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

BATCH = 50  # runs in one transaction
Query = Select[*tuple[Any, ...]]
Sums = dict[str, dict[str, float]]  # by client and name


class Tallies:
    def __init__(self, db: Database) -> None:
        self._db = db

    def assignments(self) -> dict[str, tuple[int, int]]:
        """By client: how many of its updates arrived, and how many assignments it lost."""
        return {client: (int(of["done"]), int(of["lost"])) for client, of in self._all(_assignments(_OPEN)).items()}

    def owners(self) -> list[OwnerBudget]:
        """The clients whose updates were accepted, by name."""
        return [
            OwnerBudget(
                client=client,
                epsilon=None if of["infinite"] else of["epsilon"],
                delta=of["delta"],
                counted=int(of["counted"]),
                unbounded=int(of["unbounded"]),
                local=int(of["local"]),
            )
            for client, of in sorted(self._all(_privacy(_OPEN)).items())
        ]

    def add_ended(self) -> bool:
        """Add some ended runs whose epsilon is final; returns whether it added any."""
        final = or_(run.c.epsilon.is_(None), run.c.epsilon["accountant"].as_string() == "pld")
        with self._db.read() as c:
            ids = c.scalars(select(run.c.id).where(_OPEN, run.c.state != "running", final).limit(BATCH)).all()
            if not ids:
                return False
            which = run.c.id.in_(ids)
            ends = select(run.c.id, run.c.state, run.c.finished_at, run.c.tallied).where(which).order_by(run.c.id)
            before = c.execute(ends).all()
            rows = c.execute(_sums_of(which)).all()
        with self._db.write() as t:
            # Another process was faster, or a run was resumed.
            if t.execute(ends).all() != before or any(row.tallied or row.state == "running" for row in before):
                return False
            t.execute(update(run).where(which).values(tallied=True))
            _add(t, rows, 1)
        return True

    def _all(self, sums: Query) -> Sums:
        """These sums plus the stored ones, in one statement, because a run may be tallied between two."""
        stored = select(tally).where(tally.c.name.in_(sums.selected_columns.keys()))
        found: Sums = {}
        with self._db.read() as c:
            for client, name, value in c.execute(union_all(*_by_name(sums), stored)):
                if value:
                    found.setdefault(client, defaultdict(float))[name] += value
        return found


def take_back(t: Transaction, run_id: str) -> None:
    """Subtract a run that continues, if it was added."""
    if t.execute(update(run).where(run.c.id == run_id, run.c.tallied).values(tallied=False)).rowcount:
        _add(t, t.execute(_sums_of(run.c.id == run_id)).all(), -1)


_OPEN = run.c.tallied == false()


def _sums_of(runs: ColumnElement[bool]) -> Any:
    return union_all(*_by_name(_assignments(runs)), *_by_name(_privacy(runs)))


def _add(t: Transaction, rows: Sequence[Any], sign: int) -> None:
    for client, name, value in (row for row in rows if row.value):
        more = update(tally).where(tally.c.client == client, tally.c.name == name)
        if not t.execute(more.values(value=tally.c.value + sign * value)).rowcount:
            t.execute(insert(tally).values(client=client, name=name, value=sign * value))


def _by_name(sums: Query) -> list[Query]:
    """A query with a column for each sum, as queries for rows of `tally`."""
    client, *columns = sums.cte().c
    return [select(client, literal(column.name), cast(column, Float).label("value")) for column in columns]


def _count(*fits: ColumnElement[bool]) -> ColumnElement[int]:
    return func.sum(case((and_(*fits), 1), else_=0))


def _assignments(runs: ColumnElement[bool]) -> Query:
    mine = (assignment.c.run.in_(select(run.c.id).where(runs)), assignment.c.round > 0)
    state = assignment.c.state
    place = (assignment.c.run, assignment.c.round, assignment.c.attempt)
    done = _count(state.in_(("uploaded", "counted")))
    # If several clients failed and none delivered, the recipe was wrong, not a client.
    wrong = select(*place).where(*mine).group_by(*place).having(done == 0, _count(state == "failed") > 1).subquery()
    lost = _count(state == "failed", wrong.c.run.is_(None)) + _count(state == "dropped", AT_FAULT)
    query = select(assignment.c.client, done.label("done"), lost.label("lost")).where(*mine)
    query = query.outerjoin(wrong, and_(*(column == wrong.c[column.name] for column in place)))
    return query.group_by(assignment.c.client)


def _privacy(runs: ColumnElement[bool]) -> Query:
    trains = and_(round_.c.run == assignment.c.run, round_.c.n == assignment.c.round, round_.c.kind == "train")
    accepted = select(assignment.c.run, assignment.c.client).distinct().join(tables.update).join(round_, trains)
    took = accepted.where(assignment.c.run.in_(select(run.c.id).where(runs))).subquery()
    bounded = run.c.epsilon["unit"].as_string() == "client"
    epsilon = run.c.epsilon["value"].as_float()
    query = select(
        took.c.client,
        func.sum(case((bounded, epsilon))).label("epsilon"),
        func.sum(case((bounded, run.c.epsilon["delta"].as_float()))).label("delta"),
        _count(bounded).label("counted"),
        _count(bounded, epsilon.is_(None)).label("infinite"),
        _count(~run.c.dp).label("unbounded"),
        _count(run.c.recipe["dp", "mode"].as_string() == "local").label("local"),
    )
    return query.join_from(took, run, run.c.id == took.c.run).group_by(took.c.client)
