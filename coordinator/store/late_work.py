"""The assignments that sites keep working on after their round has closed: see `protocol.late_updates`.

Such an assignment is `dropped` from its attempt. Its phase says how far it is, and at the end its reason says what
became of it:

    late → trained → joined → lost
    each of them → lost
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from sqlalchemy import ColumnElement, Connection, exists, func, select, update

from murmur.protocol.messages import LateUpdate
from murmur.protocol.reasons import Why, reason_fields

from . import tables
from .attempts import Key, drop_part, in_attempt
from .sql.database import Transaction
from .tables import assignment, run

LATE = "late"  # the site is still training
TRAINED = "trained"  # it has the update
JOINED = "joined"  # the open round has asked for the update
LATE_PHASES = (LATE, TRAINED, JOINED)
IS_LATE = (assignment.c.state == "dropped", assignment.c.phase.in_(LATE_PHASES))


class LateWork(NamedTuple):
    """A site's unfinished or unsent update, with the attempt that it is trained for."""

    key: Key
    is_trained: bool


def is_late(state: str, phase: str) -> bool:
    """Return whether an assignment meets the conditions `IS_LATE`."""
    return state == "dropped" and phase in LATE_PHASES


def read_late_work(connection: Connection, key: Key, max_late: int) -> dict[str, LateWork]:
    """Return the late work that may still count in an attempt's round, by client."""
    query = select(*assignment.c["client", "round", "attempt", "phase"])
    query = query.where(*_recent(key, max_late), *IS_LATE)
    return {
        row.client: LateWork(Key(key.run, row.round, row.attempt), is_trained=row.phase != LATE)
        for row in connection.execute(query)
    }


def leave_behind(transaction: Transaction, key: Key, clients: Collection[str]) -> bool:
    """Stop waiting for these clients, and let them keep training. Return False, and change nothing, if one can't.

    A client that has begun its upload can't, because it would never send that update again.
    """
    of_clients = (*in_attempt(key), assignment.c.client.in_(clients))
    is_uploading = exists().where(tables.upload.c.assignment == assignment.c.id)
    training = select(assignment.c.client).where(*of_clients, assignment.c.state == "working", ~is_uploading)
    if len(transaction.execute(training).all()) < len(clients):
        return False

    for client in sorted(clients):
        drop_part(transaction, key, client, Why.STILL_TRAINING())
    # With `lost_at`, the clients would count as offline until their next poll.
    transaction.execute(update(assignment).where(*of_clients).values(phase=LATE, lost_at=None))
    return True


def note_cohort(transaction: Transaction, key: Key, *, cohort: Collection[str], late: Collection[str]) -> None:
    """Note whose late updates an attempt has asked for. The other clients of its cohort give theirs up."""
    max_late = _max_late(transaction, key.run)
    if not max_late:
        return

    recent = _recent(key, max_late)
    joined = update(assignment).where(*recent, *IS_LATE, assignment.c.client.in_(late))
    transaction.execute(joined.values(phase=JOINED))

    starting_again = set(cohort) - set(late)
    end_late_work(transaction, Why.LATE_UPDATE_UNUSED(), *recent, assignment.c.client.in_(starting_again))


def close_round(transaction: Transaction, key: Key, counted: Mapping[str, LateUpdate]) -> None:
    """End the late work that a committed round has asked for, and that which is too old for the next round.

    `counted` has the late updates in the round's version. Their work may have ended already, as by a stop of an agent.
    """
    max_late = _max_late(transaction, key.run)
    if not max_late:
        return

    for client, late_update in counted.items():
        trained_for = key.round - late_update.age
        of_round = (assignment.c.run == key.run, assignment.c.round == trained_for, assignment.c.client == client)
        last_attempt = transaction.scalar(select(func.max(assignment.c.attempt)).where(*of_round))
        first_part = update(assignment).where(*of_round, assignment.c.attempt == last_attempt)
        transaction.execute(first_part.values(phase="lost", **reason_fields(Why.COUNTED_LATE(n=key.round))))

    recent = _recent(key, max_late)
    end_late_work(transaction, Why.LATE_UPDATE_UNUSED(), *recent, assignment.c.phase == JOINED)
    end_late_work(transaction, Why.UPDATE_TOO_OLD(n=max_late), *recent, assignment.c.round == key.round - max_late)


def end_late_work(transaction: Transaction, reason: str, *conditions: ColumnElement[bool]) -> None:
    """End the late work that meets the conditions. Its sites learn that with their next heartbeat."""
    transaction.execute(update(assignment).where(*IS_LATE, *conditions).values(phase="lost", **reason_fields(reason)))


def _max_late(transaction: Transaction, run_id: str) -> int:
    """Return a run's `cohort.max_late`, without the cost of validating its recipe."""
    return transaction.scalar(select(run.c.recipe["cohort"]["max_late"].as_integer()).where(run.c.id == run_id)) or 0


def _recent(key: Key, max_late: int) -> tuple[ColumnElement[bool], ...]:
    """Return the conditions for the assignments whose updates are not too old for an attempt's round."""
    return assignment.c.run == key.run, assignment.c.round >= key.round - max_late
