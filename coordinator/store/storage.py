"""What a database knows about its model store: their common id, and the files that its rows name."""

import secrets
from collections.abc import Collection
from dataclasses import dataclass

from sqlalchemy import Connection, and_, case, func, insert, inspect, select, update

from murmur.protocol.messages import ModelChange

from . import tables
from .assignments import part_name
from .attempts import IS_MISSING, Key, in_attempt, same_attempt
from .sql.database import Database
from .tables import assignment, attempt, round_, storage, upload, version

BATCH_HASHES = 500  # in one query


@dataclass(frozen=True, kw_only=True, slots=True)
class DatabaseSide:
    """What shows which model store a database belongs to.

    Attributes:
        exists: Whether it has tables.
        id: Its id; empty if it has none yet.
        paired: Whether a model store has received the id.
    """

    exists: bool = False
    id: str = ""
    paired: bool = False


@dataclass(frozen=True, kw_only=True, slots=True)
class RecordedFiles:
    """The files that a database names, by SHA-256.

    Attributes:
        all: Every model, server state and update, also the deleted ones.
        newest_models: The newest version of each run, unless it was deleted.
    """

    all: frozenset[str] = frozenset()
    newest_models: frozenset[str] = frozenset()


class Storage:
    """The id of the database, and what its rows say about single files."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def id(self) -> str:
        """Return the database's id; an empty string if it has none."""
        with self._db.read() as connection:
            return connection.scalar(select(storage.c.id)) or ""

    def ensure_id(self) -> DatabaseSide:
        """Give the database a random id unless it has one, and return its state."""
        with self._db.write() as transaction:
            row = transaction.execute(select(storage)).first()
            if row is not None:
                return DatabaseSide(exists=True, id=row.id, paired=row.paired)

            new_id = secrets.token_hex(16)
            transaction.execute(insert(storage).values(n=1, id=new_id, paired=False))
            return DatabaseSide(exists=True, id=new_id)

    def mark_paired(self) -> None:
        """Record that a model store has the id, so that no other store gets it."""
        with self._db.write() as transaction:
            transaction.execute(update(storage).values(paired=True))

    def collected_at(self) -> int:
        """Return the time of the last garbage collection that this database knows of; 0 if there is none."""
        with self._db.read() as connection:
            return connection.scalar(select(storage.c.collected_at)) or 0

    def note_collection(self) -> int:
        """Record that a garbage collection begins, and return its time. That always grows, whatever the clock does."""
        with self._db.write() as transaction:
            previous = transaction.scalar(select(storage.c.collected_at)) or 0
            seconds = max(int(transaction.now), previous + 1)
            transaction.execute(update(storage).values(collected_at=seconds))
            return seconds

    def deleted_models(self, *, since: float = 0.0) -> set[str]:
        """Return the models and server states of versions deleted since a time. Others may have the same files."""
        is_deleted = version.c.deleted_at >= since
        query = select(version.c.sha256, version.c.optimizer).where(is_deleted)
        with self._db.read() as connection:
            return {blob for row in connection.execute(query) for blob in row if blob}

    def deletion_times(self, since: float, until: float) -> dict[str, float]:
        """Return the models and server states of the versions deleted in a period, each with the time of that."""
        audit = tables.audit
        query = select(version.c.sha256, version.c.optimizer, version.c.deleted_at).order_by(version.c.deleted_at)
        with self._db.read() as connection:
            # The audit log has each deletion, and its last entry is much faster to read than all versions.
            if (connection.scalar(select(audit.c.at).order_by(audit.c.n.desc()).limit(1)) or 0.0) < since:
                return {}
            rows = connection.execute(query.where(version.c.deleted_at.between(since, until)))
            return {blob: row.deleted_at for row in rows for blob in (row.sha256, row.optimizer) if blob}

    def awaited_upload_bytes(self, key: Key) -> int:
        """Return the size of all updates that an attempt still expects; 0 until a site has announced one."""
        query = select(func.sum(case((IS_MISSING, 1), else_=0)), func.max(upload.c.size))
        with self._db.read() as connection:
            count, size = connection.execute(query.outerjoin_from(assignment, upload).where(*in_attempt(key))).one()
        return int(count or 0) * int(size or 0)

    def awaited_parts(self, key: Key) -> list[str]:
        """Return the names of the part files that receive those updates."""
        query = select(upload.c.assignment, upload.c.sha256).join(assignment).where(IS_MISSING, *in_attempt(key))
        with self._db.read() as connection:
            return [part_name(*row) for row in connection.execute(query)]

    def updates_among(self, blobs: Collection[str]) -> set[str]:
        """Return those of the blobs that a site has announced or delivered as its update."""
        hashes = sorted(blobs)
        updates = set[str]()
        with self._db.read() as connection:
            for table in (tables.update, upload):
                # In round 0, a site sends a first model.
                query = select(table.c.sha256).join(assignment).where(assignment.c.round > 0)
                for start in range(0, len(hashes), BATCH_HASHES):
                    in_batch = table.c.sha256.in_(hashes[start : start + BATCH_HASHES])
                    updates.update(connection.scalars(query.where(in_batch)))
        return updates

    def open_uploads(self) -> set[str]:
        """Return the blobs that sites have announced in open attempts, whether they were accepted yet or not."""
        query = select(upload.c.sha256).join_from(upload, assignment).join(attempt, same_attempt())
        with self._db.read() as connection:
            return set(connection.scalars(query.where(attempt.c.closed_at.is_(None))))

    def open_changes(self) -> dict[ModelChange, str]:
        """Return the changes that lead to the versions of open rounds, each with that version's SHA-256."""
        is_base = and_(version.c.run == round_.c.run, version.c.n == round_.c.n - 1)
        query = select(round_.c.change, version.c.sha256).join_from(attempt, round_).join(version, is_base)
        query = query.where(attempt.c.closed_at.is_(None), round_.c.change.is_not(None))
        with self._db.read() as connection:
            return {ModelChange.model_validate(change): sha256 for change, sha256 in connection.execute(query)}


def read_side(connection: Connection) -> DatabaseSide:
    """Return the state of a database of any release, without migrating it."""
    table_names = inspect(connection).get_table_names()
    row = connection.execute(select(storage)).first() if storage.name in table_names else None
    if row is None:
        return DatabaseSide(exists=version.name in table_names)
    return DatabaseSide(exists=True, id=row.id, paired=row.paired)


def read_recorded_files(connection: Connection) -> RecordedFiles:
    """Return the files that an existing database of any release names, without migrating it."""
    recorded = set[str]()
    for column in (version.c.sha256, version.c.optimizer, tables.update.c.sha256, upload.c.sha256):
        recorded.update(connection.scalars(select(column).where(column.is_not(None))))

    newest = select(version.c.run, func.max(version.c.n).label("n")).group_by(version.c.run).subquery()
    newest_models = select(version.c.sha256).join(newest, (newest.c.run == version.c.run) & (newest.c.n == version.c.n))
    column_names = {column["name"] for column in inspect(connection).get_columns(version.name)}
    if version.c.deleted_at.name in column_names:  # early releases could not delete versions
        newest_models = newest_models.where(version.c.deleted_at.is_(None))
    return RecordedFiles(all=frozenset(recorded), newest_models=frozenset(connection.scalars(newest_models)))
