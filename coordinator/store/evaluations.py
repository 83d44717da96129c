"""Evaluations of models: what was asked and found, by the SHA-256 of the model's file."""

import json
from collections.abc import Collection
from typing import Any, NamedTuple

from sqlalchemy import ColumnElement, Row, Select, exists, select

from murmur.protocol.errors import NotFound
from murmur.protocol.evaluation.question import Question
from murmur.protocol.evaluation.results import Evaluation, class_names
from murmur.protocol.messages import OF_TRAINING
from murmur.protocol.metrics import VALIDATION

from .run_facts import RunFacts
from .run_sites import task_fields
from .sql.database import Database
from .sql.times import utc
from .tables import evaluation, metric, run, version

_NOT_DELETED = run.c.deleted_at.is_(None)


class History(NamedTuple):
    """The sites behind the published figures of a model.

    Attributes:
        groups: The sites of each mean.
        named: The sites whose own results are known.
        running: The run of an unfinished evaluation, or None.
    """

    groups: tuple[tuple[str, ...], ...]
    named: tuple[str, ...]
    running: str | None


class Evaluations:
    """Reads evaluations. All lists are ordered newest first."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def get(self, run_id: str) -> Evaluation:
        """Return the evaluation of this run. Raises NotFound."""
        evaluations = self._read_matching(run.c.id == run_id, _NOT_DELETED)
        if not evaluations:
            raise NotFound(f"there is no evaluation {run_id!r}")
        return evaluations[0]

    def of_file(self, sha256: str) -> list[Evaluation]:
        """Return the evaluations of the model with this SHA-256."""
        return self._read_matching(evaluation.c.model == sha256, _NOT_DELETED)

    def of_model(self, name: str) -> list[Evaluation]:
        """Return the finished evaluations of the versions of all runs with this name."""
        trained = run.alias("trained")
        files = select(version.c.sha256).join(trained, trained.c.id == version.c.run).where(trained.c.name == name)
        return self._read_matching(evaluation.c.model.in_(files), run.c.state == "finished", _NOT_DELETED)

    def last_pooled(self, task: str) -> Evaluation | None:
        """Return the task's newest finished evaluation with pooled figures, or None."""
        evaluations = self._read_matching(run.c.task == task, run.c.state == "finished", run.c.masked_seed.is_not(None))
        return evaluations[0] if evaluations else None

    def finished(self, task: str) -> list[Evaluation]:
        """Return the task's finished evaluations, even deleted ones, because their results were published."""
        return self._read_matching(run.c.task == task, run.c.state == "finished")

    def pools(self, task: str) -> list[tuple[str, ...]]:
        """Return the pools of the task's evaluations that the sites have summed or are about to, each one once."""
        has_summed = exists().where(version.c.run == run.c.id, version.c.n > 0)
        evaluations = self._read_matching(run.c.task == task, has_summed | run.c.state.in_(("running", "finished")))
        return [*dict.fromkeys(earlier.sites for earlier in evaluations if earlier.sites)]

    def measured_examples(self, *models: str) -> dict[frozenset[str], float]:
        """Return the published numbers of examples behind the metrics of masked rounds for these files, by sites."""
        query = _measured(models).add_columns(metric.c.count).where(metric.c.count > 0)
        query = query.where(metric.c.name.not_like(f"{VALIDATION}%")).order_by(metric.c.count)  # the largest one wins
        with self._db.read() as connection:
            return {frozenset(sites): count for sites, count in connection.execute(query) if sites}

    def history(self, sha256: str) -> History:
        """Return the sites behind all figures that may have been published about a model's file.

        Figures come from evaluations, even deleted ones, and from the masked rounds that measured the file. Callers
        need them because the difference between two means over almost the same sites would reveal a site's own figures.
        """
        with self._db.read() as connection:
            groups = {tuple(sites) for sites in connection.scalars(_measured([sha256])) if sites}

        involves_file = (evaluation.c.model == sha256) | (evaluation.c.against == sha256)
        evaluations = self._read_matching(involves_file, run.c.state.in_(("running", "finished")))
        named_sites = set[str]()
        for earlier in evaluations:
            if earlier.sites:
                groups.add(earlier.sites)
            if earlier.model == sha256:
                named_sites.update(earlier.by_site)

        running = next((earlier.run for earlier in evaluations if earlier.state == "running"), None)
        return History(groups=tuple(sorted(groups)), named=tuple(sorted(named_sites)), running=running)

    def _read_matching(self, *conditions: ColumnElement[bool]) -> list[Evaluation]:
        """Return the matching evaluations, newest first."""
        query = select(run, evaluation.c.findings).join(evaluation, evaluation.c.run == run.c.id).where(*conditions)
        with self._db.read() as connection:
            rows = connection.execute(query.order_by(run.c.created_at.desc())).all()
        return [_evaluation_of(row) for row in rows]


def _measured(models: Collection[str]) -> Select[Any]:
    """Return a query for the sites behind the metrics that masked rounds have measured for these files."""
    # Only masked runs have a `masked_seed`. Training metrics are left out, because they do not measure the file.
    return (
        select(metric.c.sites)
        .join(version, (version.c.run == metric.c.run) & (version.c.n == metric.c.version))
        .join(run, run.c.id == version.c.run)
        .where(version.c.sha256.in_(models), run.c.masked_seed.is_not(None), run.c.simulation.is_(None))
        .where(metric.c.name.not_in(OF_TRAINING))
    )


def _evaluation_of(row: Row[Any]) -> Evaluation:
    """Return an evaluation from its run's row: the question in the recipe, and the findings once there are any."""
    question = json.loads(row.recipe["strategy"]["options"]["question"])
    findings = row.findings or {}
    run_fields = {"run": row.id, "state": row.state, "created_at": utc(row.created_at)}
    task_options = row.recipe.get("task_options", {})
    test_rows: dict[str, str] = (row.task_code or {}).get("test_rows", {})
    of_task = {
        "classes": class_names(task_options) or findings.get("classes", []),
        "task_options": task_options,
        "code": task_fields(row.task_code)["code"],
        "other_code": _sites_with_other_code(Question.model_validate(question), row.task_code),
        "without_trained": sorted(site for site, state in test_rows.items() if state == "left_out"),
        "may_test_trained": sorted(site for site, state in test_rows.items() if state == "unknown"),
    }
    return Evaluation.model_validate(question | findings | run_fields | of_task)


def _sites_with_other_code(question: Question, task_code: RunFacts | None) -> list[str]:
    """Return the sites that ran other code or options in an evaluation than its models were trained with."""
    if question.trainings:
        return []
    if question.other_options:
        return sorted(question.cohort)

    recorded = task_fields(task_code)
    code_by_site: dict[str, str] = dict.fromkeys(question.cohort, str(recorded["code"]))
    # The sites run the models in the first round, so code that they load later changes nothing.
    code_by_site |= {change["site"]: change["code"] for change in recorded["code_changes"] if change["round"] <= 1}
    is_pin = ":" not in recorded["code"]  # no site has run yet, and each will need exactly that code
    return [] if is_pin else question.with_other_code(code_by_site)
