"""Group commit for SQLite: many durable writes share one sync of the disk.

SQLite has one writer at a time, and with `synchronous=FULL` each commit waits for the disk. So transactions queue while
the disk is busy. Then they run one after the other on one connection, each in a savepoint, and share the next commit.
Callers return only after that commit.
"""

import threading
import time
from collections import deque
from collections.abc import Generator
from contextlib import contextmanager

from sqlalchemy import Connection, Engine

from murmur.protocol.errors import Unavailable

LAZY_S = 0.02  # maximum delay of the commit for writes that do not wait for it


class _FairLock:
    """A fair lock: first come, first served."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._queue: deque[threading.Lock] = deque()
        self._held = False

    def __enter__(self) -> None:
        with self._mutex:
            if not self._held:
                self._held = True
                return
            gate = threading.Lock()
            gate.acquire()
            self._queue.append(gate)
        gate.acquire()  # blocks until `__exit__` of the previous holder releases the gate

    def __exit__(self, *_: object) -> None:
        with self._mutex:
            if self._queue:
                self._queue.popleft().release()  # it stays locked, for the next one
            else:
                self._held = False


class _Batch:
    """Transactions that share a commit."""

    def __init__(self) -> None:
        self.members = 0  # transactions that succeeded
        self.has_leader = False  # a thread will commit it
        self.done = threading.Event()
        self.error: BaseException | None = None


class _Deferred(threading.local):
    """The batches that a thread has joined without waiting; None outside `together`."""

    batches: set[_Batch] | None = None
    asked_at = 0.0


class GroupCommit:
    """The only connection that writes. Call `join` from any thread, but not nested in the same thread."""

    def __init__(self, engine: Engine) -> None:
        """Start the thread for lazy commits. Beginning a transaction on `engine` must take the write lock."""
        self._engine = engine
        self._connection: Connection | None = None
        self._turn = _FairLock()
        self._batch: _Batch | None = None
        self._lock_failed_at = 0.0  # when acquiring the write lock last failed
        self._closed = False
        self._deferred = _Deferred()
        self._lazy_commit_due = threading.Event()  # wakes the committer thread
        self._committer = threading.Thread(target=self._commit_lazily, name="lazy commits", daemon=True)
        self._committer.start()

    @contextmanager
    def join(self, *, durable: bool) -> Generator[Connection]:
        """Run the block as one transaction, in a savepoint of the open batch.

        The first thread that has to wait for a batch becomes its leader and commits it for all members. Within
        `together`, the wait is postponed to the end of that block.

        An exception undoes only this block, and is raised after the data that the block may have read is on disk.

        Args:
            durable: Whether to return only once the batch is on disk. Otherwise, a background thread commits the
                batch shortly afterwards, unless a leader does.
        """
        deferred_batches = self._deferred.batches
        asked_at = time.monotonic() if deferred_batches is None else self._deferred.asked_at
        failure: BaseException | None = None

        with self._turn:
            batch, connection = self._open_batch(asked_at)
            connection.exec_driver_sql("SAVEPOINT one")
            try:
                yield connection
            except BaseException as error:
                failure = error
            self._end_savepoint(batch, connection, failure)

            if failure is None:
                batch.members += 1
            elif not batch.members:  # the batch has nothing to commit
                self._end_batch(batch, commit=False)
                raise failure

            must_wait = deferred_batches is None and (durable or failure is not None)
            leads = must_wait and not batch.has_leader
            if leads:
                batch.has_leader = True

        if must_wait:
            self._wait_for(batch, leads=leads)
        elif deferred_batches is not None:
            deferred_batches.add(batch)
        else:
            self._lazy_commit_due.set()

        if failure is not None:
            raise failure

    @contextmanager
    def together(self, asked_at: float) -> Generator[None]:
        """Make `join` return immediately in this thread, and wait at the end of the block until all is on disk.

        `asked_at` is the monotonic time since which these writes have been waiting.
        """
        batches = set[_Batch]()
        self._deferred.batches = batches
        self._deferred.asked_at = asked_at
        try:
            yield
        finally:
            self._deferred.batches = None
            for batch in sorted(batches, key=lambda batch: batch.done.is_set()):  # the open one first
                self._wait_for(batch, leads=True)

    def _wait_for(self, batch: _Batch, *, leads: bool) -> None:
        """Wait until a batch has ended, and raise its error if it failed. A leader commits the batch first."""
        if leads:
            with self._turn:  # waits for all earlier requests, to include them in the commit
                if self._batch is batch:
                    self._end_batch(batch, commit=True)
        batch.done.wait()
        if batch.error is not None:
            raise batch.error

    def close(self) -> None:
        self._closed = True
        self._lazy_commit_due.set()
        self._committer.join()
        with self._turn:
            if self._connection is not None:
                self._connection.close()
                self._connection = None

    def _open_batch(self, asked_at: float) -> tuple[_Batch, Connection]:
        """Return the open batch and its connection. If there is none, begin one, which takes SQLite's write lock.

        Raises:
            Unavailable: Taking the lock has already failed since `asked_at`, when this request began to wait.
        """
        if self._connection is None:
            self._connection = self._engine.connect()

        if self._batch is None:
            if self._lock_failed_at > asked_at:  # requests queued behind a failed one would each wait as long again
                raise Unavailable("the database is locked by another process")
            try:
                self._connection.begin()
            except BaseException:
                self._lock_failed_at = time.monotonic()
                self._connection.rollback()
                raise
            self._batch = _Batch()
        return self._batch, self._connection

    def _end_savepoint(self, batch: _Batch, connection: Connection, failure: BaseException | None) -> None:
        """Keep a transaction's changes in the batch, or undo them after a failure. If that fails, the batch does."""
        try:
            if failure is not None:
                connection.exec_driver_sql("ROLLBACK TO one")
            connection.exec_driver_sql("RELEASE one")
        except BaseException as error:  # after a disk error, SQLite may have undone the whole batch
            batch.error = Unavailable("the database is unavailable: a write failed, and undid this one")
            self._end_batch(batch, commit=False)
            raise failure or error from None

    def _end_batch(self, batch: _Batch, *, commit: bool) -> None:
        """Commit or roll back a batch and wake the threads that wait for it. A failure is stored in `batch.error`."""
        assert self._connection is not None
        self._batch = None
        try:
            if commit:
                self._connection.commit()
            else:
                self._connection.rollback()
        except BaseException as error:
            batch.error = error
            self._connection.rollback()
            self._connection.connection.rollback()  # SQLAlchemy assumes that a failed commit has ended the transaction
        finally:
            batch.done.set()

    def _commit_lazily(self) -> None:
        """Commit the batches that no thread waits for, `LAZY_S` after being woken, until `close` is called."""
        while not self._closed:
            self._lazy_commit_due.wait()
            self._lazy_commit_due.clear()
            if not self._closed:
                time.sleep(LAZY_S)
            with self._turn:
                batch = self._batch
                if batch is not None and not batch.has_leader:
                    self._end_batch(batch, commit=True)
