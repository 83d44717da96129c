"""Group commit for SQLite: many durable writes share one sync of the disk.

SQLite has one writer at a time, and with `synchronous=FULL` each commit waits for the disk. So transactions queue while
the disk is busy. Then they run one after the other on one connection, each in a savepoint, and share the next commit.
Callers return only after that commit.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Generator
from contextlib import contextmanager

from sqlalchemy import Connection, Engine

from murmur.protocol.errors import Unavailable

LAZY_S = 0.02  # maximum delay of the commit for writes that do not wait for it


class _Turn:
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
        gate.acquire()

    def __exit__(self, *_: object) -> None:
        with self._mutex:
            if self._queue:
                self._queue.popleft().release()  # it stays locked, for the next one
            else:
                self._held = False


class _Batch:
    """Transactions that share a commit."""

    def __init__(self) -> None:
        self.members = 0
        self.led = False  # a thread will commit it
        self.done = threading.Event()
        self.error: BaseException | None = None


class _Deferred(threading.local):
    """The batches that a thread has joined without waiting; None outside `together`."""

    batches: set[_Batch] | None = None
    asked_at = 0.0


class GroupCommit:
    """The only connection that writes. Call `join` from any thread, but not nested in the same thread."""

    def __init__(self, engine: Engine) -> None:
        """engine: its "begin" starts a transaction with the write lock."""
        self._engine = engine
        self._connection: Connection | None = None
        self._turn = _Turn()
        self._batch: _Batch | None = None
        self._refused_at = 0.0  # when acquiring the write lock last failed
        self._closed = False
        self._deferred = _Deferred()
        self._lazy = threading.Event()
        self._committer = threading.Thread(target=self._commit_lazily, name="lazy commits", daemon=True)
        self._committer.start()

    @contextmanager
    def join(self, *, durable: bool) -> Generator[Connection]:
        """Run the block as one transaction; returns once it is on disk, or immediately if it need not be durable.

        An exception only undoes this block, and is raised after the data that it may have read is on disk.
        """
        deferred = self._deferred.batches
        asked_at = time.monotonic() if deferred is None else self._deferred.asked_at
        failure: BaseException | None = None
        with self._turn:
            batch, connection = self._open(asked_at)
            connection.exec_driver_sql("SAVEPOINT one")
            try:
                yield connection
            except BaseException as error:
                failure = error
            try:
                if failure is not None:
                    connection.exec_driver_sql("ROLLBACK TO one")
                connection.exec_driver_sql("RELEASE one")
            except BaseException as error:  # after a disk error, SQLite may have undone the whole batch
                batch.error = Unavailable("the database is unavailable: a write failed, and undid this one")
                self._end(batch, commit=False)
                raise failure or error from None
            batch.members += failure is None
            if failure is not None and not batch.members:
                self._end(batch, commit=False)
                raise failure
            waits = deferred is None and (durable or failure is not None)
            leads = waits and not batch.led
            batch.led = batch.led or leads
        if waits:
            self._wait_for(batch, leads=leads)
        elif deferred is not None:
            deferred.add(batch)
        else:
            self._lazy.set()
        if failure is not None:
            raise failure

    @contextmanager
    def together(self, asked_at: float) -> Generator[None]:
        """In this block, `join` returns immediately in this thread. The block ends when all is on disk."""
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
        if leads:
            with self._turn:  # waits for all earlier requests, to include them in the commit
                if self._batch is batch:
                    self._end(batch, commit=True)
        batch.done.wait()
        if batch.error is not None:
            raise batch.error

    def close(self) -> None:
        self._closed = True
        self._lazy.set()
        self._committer.join()
        with self._turn:
            if self._connection is not None:
                self._connection.close()
                self._connection = None

    def _open(self, asked_at: float) -> tuple[_Batch, Connection]:
        if self._connection is None:
            self._connection = self._engine.connect()
        if self._batch is None:
            if self._refused_at > asked_at:  # requests queued behind a failed one would each wait as long again
                raise Unavailable("the database is locked by another process")
            try:
                self._connection.begin()
            except BaseException:
                self._refused_at = time.monotonic()
                self._connection.rollback()
                raise
            self._batch = _Batch()
        return self._batch, self._connection

    def _end(self, batch: _Batch, *, commit: bool) -> None:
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
        while not self._closed:
            self._lazy.wait()
            self._lazy.clear()
            if not self._closed:
                time.sleep(LAZY_S)
            with self._turn:
                batch = self._batch
                if batch is not None and not batch.led:
                    self._end(batch, commit=True)
