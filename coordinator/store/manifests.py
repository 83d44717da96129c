"""The manifests of committed rounds, written in the same transactions as their versions."""

from collections.abc import Iterator

from sqlalchemy import select

from murmur.protocol.errors import NotFound
from murmur.protocol.reasons import Why
from murmur.protocol.views import ManifestView

from .sql.database import Database
from .sql.times import utc
from .tables import assignment, manifest, run

PIECE = 16  # manifests read at a time; with 1,000 clients, each has half a megabyte


class Manifests:
    """Reads the manifests of runs."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def of(self, run_id: str) -> list[ManifestView]:
        """Return the manifests of a run without their text, oldest round first. Raises NotFound for an unknown run."""
        query = select(manifest.c.round, manifest.c.attempt, manifest.c.sha256, manifest.c.at)
        query = query.where(manifest.c.run == run_id).order_by(manifest.c.round)
        with self._db.read() as connection:
            rows = connection.execute(query).mappings().all()
            if not rows and connection.scalar(select(run.c.id).where(run.c.id == run_id)) is None:
                raise NotFound(Why.NO_RUN(run=run_id))
        return [ManifestView.model_validate({**row, "at": utc(row["at"])}) for row in rows]

    def text(self, run_id: str, round_n: int) -> str:
        """Return the text of one manifest, exactly as it was hashed. Raises NotFound."""
        query = select(manifest.c.body).where(manifest.c.run == run_id, manifest.c.round == round_n)
        with self._db.read() as connection:
            body = connection.scalar(query)
        if body is None:
            raise NotFound(f"no round {round_n} of the run {run_id!r} has a manifest")
        return body

    def texts(self, run_id: str, after: int = 0) -> Iterator[str]:
        """Yield the manifests of the rounds after `after`, oldest first, with a few in memory at a time."""
        query = select(manifest.c.round, manifest.c.body).where(manifest.c.run == run_id)
        while True:
            batch = query.where(manifest.c.round > after).order_by(manifest.c.round).limit(PIECE)
            with self._db.read() as connection:
                rows = connection.execute(batch).all()
            yield from (body for _, body in rows)
            if len(rows) < PIECE:
                return
            after = rows[-1].round

    def may_read(self, client: str, run_id: str) -> bool:
        """Return whether the client was selected in any round of the run."""
        query = select(assignment.c.id).where(assignment.c.client == client, assignment.c.run == run_id).limit(1)
        with self._db.read() as connection:
            return connection.scalar(query) is not None
