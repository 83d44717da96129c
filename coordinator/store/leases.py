"""Leader election among coordinators that share a database.

The leader renews its lease regularly. If it is killed or suspended, the lease expires and another coordinator takes
over with a higher fence. If the old leader resumes during a write, the transaction checks the fence, so it can't change
anything. (An advisory lock would not work, because a suspended process keeps it forever.) Times are the database's,
because the clocks of several machines differ.

Only a change of leader takes the write lock. In a large round, the queue for that lock can be longer than a lease.
"""

from sqlalchemy import func, select, update
from sqlalchemy.dialects.postgresql import insert

from .sql.database import Database, Transaction
from .tables import lease

LEASE_S = 4.0  # time after the last renewal until another coordinator takes over
ROUNDS = "rounds"  # the name of the lease for advancing the rounds
_NOW = func.extract("epoch", func.clock_timestamp())  # now() would be the start of the transaction


class LeaseLost(Exception):
    """Another coordinator is the leader; this one has written nothing."""


class Lease:
    """This process's lease. With SQLite there is only one process, which is always the leader."""

    def __init__(self, db: Database, holder: str) -> None:
        self._db = db
        self.holder = holder
        self._fence = 0  # the fence of the lease that this process holds; 0: none

    def take(self) -> bool:
        """Acquire or renew the lease, and return whether this process is the leader.

        Each new holder gets a higher fence, which makes the writes of the previous one fail.
        """
        if not self._db.shared:  # SQLite
            return True
        if self.renew():
            return True

        held_by_another = (lease.c.name == ROUNDS, lease.c.holder != self.holder, lease.c.until >= _NOW)
        if self._db.scalar_without_queuing(select(lease.c.fence).where(*held_by_another)):
            self._fence = 0
            return False

        until = _NOW + LEASE_S
        create = insert(lease).values(name=ROUNDS, holder=self.holder, fence=1, until=until).on_conflict_do_nothing()
        expired = update(lease).where(lease.c.name == ROUNDS, lease.c.until < _NOW)
        take_over = expired.values(holder=self.holder, fence=lease.c.fence + 1, until=until)
        own_fence = select(lease.c.fence).where(lease.c.name == ROUNDS, lease.c.holder == self.holder)
        with self._db.write() as transaction:
            transaction.execute(create)
            transaction.execute(take_over)
            self._fence = transaction.scalar(own_fence) or 0  # another process may have been faster
        return bool(self._fence)

    def renew(self) -> bool:
        """Extend the lease if this process has it, and return whether it does. Any thread may call this."""
        if not self._fence:
            return False
        own_lease = update(lease).where(lease.c.name == ROUNDS, lease.c.fence == self._fence)
        return bool(self._db.scalar_without_queuing(own_lease.values(until=_NOW + LEASE_S).returning(lease.c.fence)))

    def check(self, transaction: Transaction) -> None:
        """Raise LeaseLost unless this process is the leader; leadership can't change until this transaction ends."""
        if not self._db.shared:
            return
        fence = select(lease.c.fence).where(lease.c.name == ROUNDS, lease.c.fence == self._fence)
        if not self._fence or transaction.scalar(fence) is None:
            self._fence = 0
            raise LeaseLost("another coordinator is the leader now")

    def give_back(self) -> None:
        """Release the lease immediately."""
        if self._db.shared and self._fence:
            with self._db.write() as transaction:
                own_lease = (lease.c.name == ROUNDS, lease.c.fence == self._fence)
                transaction.execute(update(lease).where(*own_lease).values(until=0.0))
            self._fence = 0
