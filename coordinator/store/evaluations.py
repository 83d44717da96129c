"""Evaluations of models: what was asked and found, by the SHA-256 of the model's file."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

from sqlalchemy import ColumnElement, select

from murmur.protocol.errors import NotFound
from murmur.protocol.evaluation.results import Evaluation
from murmur.protocol.messages import OF_TRAINING

from .sql.database import Database
from .sql.times import utc
from .tables import evaluation, metric, run, version

_KEPT = run.c.deleted_at.is_(None)


class History(NamedTuple):
    """groups: the sites of each mean. named: those whose own results are known. running: an unfinished evaluation."""

    groups: tuple[tuple[str, ...], ...]
    named: tuple[str, ...]
    running: str | None


class Evaluations:
    def __init__(self, db: Database) -> None:
        self._db = db

    def get(self, run_id: str) -> Evaluation:
        """Raises NotFound."""
        for one in self._where(run.c.id == run_id, _KEPT):
            return one
        raise NotFound(f"there is no evaluation {run_id!r}")

    def of_file(self, sha256: str) -> list[Evaluation]:
        """Newest first, as in all lists here."""
        return self._where(evaluation.c.model == sha256, _KEPT)

    def of_model(self, name: str) -> list[Evaluation]:
        """The finished ones of the versions of all runs with this name."""
        trained = run.alias("trained")
        files = select(version.c.sha256).join(trained, trained.c.id == version.c.run).where(trained.c.name == name)
        return self._where(evaluation.c.model.in_(files), run.c.state == "finished", _KEPT)

    def last_pooled(self, task: str) -> Evaluation | None:
        """The task's newest finished evaluation with pooled figures."""
        return next(
            iter(self._where(run.c.task == task, run.c.state == "finished", run.c.masked_seed.is_not(None))), None
        )

    def history(self, sha256: str) -> History:
        """All that may have published a file's figures: evaluations, even deleted ones, and masked rounds."""
        same = (version.c.run == metric.c.run) & (version.c.n == metric.c.version)
        query = select(metric.c.sites).join(version, same).join(run, run.c.id == version.c.run)
        query = query.where(version.c.sha256 == sha256, run.c.masked_seed.is_not(None), run.c.simulation.is_(None))
        with self._db.read() as c:
            groups = {tuple(sites) for sites in c.scalars(query.where(metric.c.name.not_in(OF_TRAINING))) if sites}
        either = (evaluation.c.model == sha256) | (evaluation.c.against == sha256)
        earlier = self._where(either, run.c.state.in_(("running", "finished")))
        return History(
            groups=tuple(sorted(groups | {one.sites for one in earlier if one.sites})),
            named=tuple(sorted({site for one in earlier if one.model == sha256 for site in one.by_site})),
            running=next((one.run for one in earlier if one.state == "running"), None),
        )

    def _where(self, *fits: ColumnElement[bool]) -> list[Evaluation]:
        query = select(run, evaluation.c.findings).join(evaluation, evaluation.c.run == run.c.id).where(*fits)
        with self._db.read() as c:
            rows = c.execute(query.order_by(run.c.created_at.desc())).all()
        return [
            Evaluation.model_validate(
                json.loads(row.recipe["strategy"]["options"]["question"])
                | (row.findings or {})
                | {"run": row.id, "state": row.state, "created_at": utc(row.created_at)}
                | {"classes": _classes(row.recipe.get("task_options", {}))}
            )
            for row in rows
        ]


def _classes(options: dict[str, Any]) -> list[str]:
    """A task of a user may have an option of this name that is a number."""
    return [*map(str, names)] if isinstance(names := options.get("classes"), list) else []
