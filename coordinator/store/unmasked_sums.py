"""The sums that clients were asked to unmask, and which they therefore remember."""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import chain, count

from sqlalchemy import Connection, Select, and_, exists, or_, select

from murmur.privacy.sum_history import SUMMED_BEFORE, client_of, late_updates_in
from murmur.protocol.messages import AnswerKind, Kind
from murmur.protocol.reasons import as_reason

from ..core.rounds import State
from .attempts import Attempt, Key, in_attempt
from .sql.database import Database
from .tables import answer, assignment, attempt, event, lost_attempt, run, update, version

MAX_CACHED_ATTEMPTS = 10_000


@dataclass(frozen=True, kw_only=True, slots=True, eq=False)
class UnmaskedSum:
    """One sum of an attempt.

    Attributes:
        attempt: The attempt, without its clients.
        group: The number of the sum's group; 0 if the run has none.
        members: The clients whose updates are in it.
    """

    attempt: Attempt
    group: int
    members: frozenset[str]


class UnmaskedSums:
    """Reads the sums of earlier attempts. `read_head` reads an attempt without its clients."""

    def __init__(self, db: Database, read_head: Callable[[Connection, Key], Attempt]) -> None:
        self._db = db
        self._read_head = read_head
        self._of_closed: dict[Key, list[UnmaskedSum]] = {}  # a waiting round asks in every tick

    def like(self, current: Attempt) -> list[UnmaskedSum]:
        """Return the sums that could be subtracted from an attempt's, newest first, also those of deleted runs.

        These are the task's sums from the same model, or, for a statistic, those of the same algorithm's file.
        """
        query = _ATTEMPTS.where(run.c.task == current.recipe.task)
        custom = current.plan.custom
        if custom is not None and custom.is_statistic:
            query = query.where(run.c.recipe["strategy"]["sha256"].as_string() == custom.sha256)
        else:
            is_base = and_(version.c.run == attempt.c.run, attempt.c.round == version.c.n + 1)
            query = query.join(version, is_base).where(version.c.sha256 == current.base)

        sums: list[UnmaskedSum] = []
        with self._db.read() as connection:
            for row in connection.execute(query).all():
                key = Key(row.run, row.round, row.n)
                if key != current.key:
                    sums += self._of_attempt(connection, key, State(row.state))
            # These come last, because their model may have been another one. They must not hide a sum from this one.
            sums += _lost_sums(connection, current)
        return sums

    def before_open_rounds(self, current: Attempt) -> list[UnmaskedSum]:
        """Return the sums that made an attempt's model, in runs that have yet to train their next round from it.

        Such a round will probably have the same members, and must not be blocked by a run that is faster.
        """
        later = attempt.alias()
        is_open = exists().where(later.c.run == version.c.run, later.c.round == version.c.n + 1)
        query = _ATTEMPTS.join(version, and_(version.c.run == attempt.c.run, version.c.n == attempt.c.round))
        query = query.where(version.c.sha256 == current.base, run.c.task == current.recipe.task)
        query = query.where(attempt.c.state == State.COMMITTED, is_open.where(later.c.closed_at.is_(None)))

        sums: list[UnmaskedSum] = []
        with self._db.read() as connection:
            for row in connection.execute(query).all():
                sums += self._of_attempt(connection, Key(row.run, row.round, row.n), State.COMMITTED)
        return [earlier for earlier in sums if earlier.attempt.key.round < earlier.attempt.recipe.total_rounds]

    def leading_to(self, current: Attempt) -> list[UnmaskedSum]:
        """Return the sums of a run's earlier trainings, and of those that made its first model, newest first."""
        first = version.alias()
        first_model = select(first.c.sha256).where(first.c.run == current.key.run, first.c.n == 0).scalar_subquery()
        is_first_model = version.c.sha256 == (current.base if current.key.round == 1 else first_model)
        origins = select(version.c.run, version.c.n).where(is_first_model, version.c.n > 0)

        sums: list[UnmaskedSum] = []
        with self._db.read() as connection:
            last_rounds = [(current.key.run, current.key.round - 1), *connection.execute(origins)]
            for run_id, last_round in last_rounds:
                query = _ATTEMPTS.where(attempt.c.run == run_id, attempt.c.round <= last_round)
                query = query.order_by(None).order_by(attempt.c.round.desc(), attempt.c.n.desc())
                for row in connection.execute(query).all():
                    sums += self._of_attempt(connection, Key(row.run, row.round, row.n), State(row.state))
        return [earlier for earlier in sums if earlier.attempt.kind == Kind.TRAIN]

    def refusers(self, key: Key) -> set[str]:
        """Return the clients that have refused a sum of this round because of an earlier one."""
        query = select(*assignment.c["client", "reason", "reason_data"]).filter_by(run=key.run, round=key.round)
        with self._db.read() as connection:
            rows = connection.execute(query.where(assignment.c.state == "failed")).all()
        return {
            row.client for row in rows if as_reason(row.reason, row.reason_data).values.get("refusal") == SUMMED_BEFORE
        }

    def _of_attempt(self, connection: Connection, key: Key, state: State) -> list[UnmaskedSum]:
        if key in self._of_closed:
            return self._of_closed[key]

        was_asked = state != State.FAILED or connection.scalar(_began_unmasking(key))
        sums = self._read(connection, key) if was_asked else []
        if state in (State.COMMITTED, State.FAILED):
            if len(self._of_closed) >= MAX_CACHED_ATTEMPTS:
                self._of_closed.clear()
            self._of_closed[key] = sums
        return sums

    def _read(self, connection: Connection, key: Key) -> list[UnmaskedSum]:
        head = self._read_head(connection, key)
        if not head.threshold:  # it was the final evaluation, until the run got more rounds
            head = replace(head, kind=Kind.EVALUATE)

        # A group that was dropped only counts if one of its members had begun to unmask it.
        has_revealed = exists().where(answer.c.assignment == assignment.c.id, answer.c.kind == AnswerKind.REVEAL)
        query = select(assignment.c.client, assignment.c.group_n, or_(assignment.c.state != "dropped", has_revealed))
        query = query.join(update, update.c.assignment == assignment.c.id).where(*in_attempt(key))

        members = defaultdict[int, set[str]](set)
        unmasked_groups = set[int]()
        for client, group, is_unmasked in connection.execute(query):
            members[group].add(client)
            if is_unmasked:
                unmasked_groups.add(group)
        return [UnmaskedSum(attempt=head, group=n, members=frozenset(members[n])) for n in sorted(unmasked_groups)]


_ATTEMPTS = (  # those of masked runs at real sites that may have reached the unmasking
    select(attempt.c.run, attempt.c.round, attempt.c.n, attempt.c.state)
    .join(run, run.c.id == attempt.c.run)
    .where(run.c.masked_seed.is_not(None), run.c.simulation.is_(None), attempt.c.round > 0)
    .where(attempt.c.ends_with.is_(None))  # such a sum has no data
    .where(attempt.c.state.in_((State.REVEALING, State.AGGREGATING, State.COMMITTED, State.FAILED)))
    .order_by(attempt.c.opened_at.desc(), attempt.c.run.desc(), attempt.c.n.desc())
)


def _lost_sums(connection: Connection, current: Attempt) -> list[UnmaskedSum]:
    """Return the sums of the attempts at the current round that a restore has lost, as far as sites reported them."""
    run_id, round_n, _ = current.key
    query = select(lost_attempt.c.attempt, lost_attempt.c.sums).filter_by(run=run_id, round=round_n)

    sums: list[UnmaskedSum] = []
    for number, update_lists in connection.execute(query).all():
        member_lists = [[*map(client_of, names)] for names in update_lists]
        late = late_updates_in(chain.from_iterable(update_lists))
        head = replace(current, key=Key(run_id, round_n, number), parts=(), late=late)
        for members, group in zip(member_lists, _group_numbers(connection, current, member_lists), strict=True):
            sums.append(UnmaskedSum(attempt=head, group=group, members=frozenset(members)))
    return sums


def _group_numbers(connection: Connection, current: Attempt, member_lists: list[list[str]]) -> list[int]:
    """Return the group of each lost sum of an attempt. Sites don't know it, so a forgotten one gets a free number."""
    if not current.recipe.secure.groups:
        return [0] * len(member_lists)

    query = select(assignment.c.client, assignment.c.group_n).distinct()
    query = query.where(assignment.c.run == current.key.run, assignment.c.group_n > 0)
    group_of: dict[str, int] = {client: group for client, group in connection.execute(query)}
    free_numbers = (number for number in count(1) if number not in group_of.values())

    numbers: list[int] = []
    for members in member_lists:
        known = [group_of[name] for name in members if name in group_of]
        numbers.append(known[0] if known else next(free_numbers))
    return numbers


def _began_unmasking(key: Key) -> Select[bool]:
    """Return a query for whether an attempt was ever in the state of unmasking, which only its events record."""
    facts = event.c.data
    is_of_attempt = (facts["round"].as_integer() == key.round, facts["attempt"].as_integer() == key.attempt)
    is_unmasking = (event.c.kind == "phase", facts["state"].as_string() == State.REVEALING)
    return select(exists().where(event.c.run == key.run, *is_unmasking, *is_of_attempt))
