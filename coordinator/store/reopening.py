"""Continuing a run that has ended, from its last version. Its history, server state and privacy ledger stay.

This is the one place that changes past events. Programs read a run's events until the first final
state, so an end that no longer holds must not look like one. The audit log is only appended to.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple, cast

from sqlalchemy import Connection, delete, func, select, update

from murmur.protocol.errors import Conflict
from murmur.protocol.reasons import Why, reason_fields
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.provenance import Provenance
from murmur.protocol.views import OVER

from .access.audit import append_audit_entry
from .earlier_rules import require_current_rules
from .run_arguments import argument_fields
from .run_facts import RunFacts, change_facts
from .run_steps import end_run, open_attempt, record_provenance
from .sql.database import Database, Transaction
from .tables import attempt, event, manifest, round_, run, version
from .tallies import subtract_run

STOPPED_EARLY = "the recipe's [stop] ended this run early"

# The event of an earlier end gets a state that is not final, and keeps its own under another key. Both are stored.
EARLIER_END = "ended"
FINAL_STATE_KEY = "as"


class Finish(NamedTuple):
    """A run as it had finished: its stored recipe, and the fields of a `RunView` with its script's arguments."""

    recipe: dict[str, Any]
    arguments: dict[str, Any]


class Reopening:
    """Makes ended runs run again."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def reopen(self, run_id: str, recipe: Recipe, *, by: str, provenance: Provenance | None = None) -> None:
        """Continue an ended run with a new attempt at its last round.

        Earlier attempts no longer count against `cohort.attempts`. If the run gets more rounds and had reached its
        final evaluation, that round becomes a training round.

        Args:
            run_id: The run.
            recipe: Its recipe, perhaps with more rounds, and with the script's arguments for them. Nothing else is
                taken from it.
            by: The user, for the logs.
            provenance: Replaces the run's, if it is given.

        Raises:
            Conflict: The run is running, has earlier rules, or lacks its last version's file. Or it is to get more
                rounds although early stopping ended it.
        """
        with self._db.write() as transaction:
            row = transaction.execute(select(run).where(run.c.id == run_id)).one()
            if row.state == "running":  # someone else was faster
                raise Conflict("the run is running")
            require_current_rules(transaction, run_id)

            newest_round = select(round_).where(round_.c.run == run_id).order_by(round_.c.n.desc()).limit(1)
            last_round = transaction.execute(newest_round).one()
            last_version = last_round.n - 1  # the version that this round starts from
            deleted_at = select(version.c.deleted_at).where(version.c.run == run_id, version.c.n == last_version)
            if transaction.scalar(deleted_at) is not None:
                raise Conflict(Why.FILE_DELETED(version=f"{run_id}@{last_version}"))
            subtract_run(transaction, run_id)  # from the stored totals over ended runs

            details = {"rounds": str(recipe.rounds)}
            old_rounds = row.recipe["rounds"]
            reached_final_evaluation = last_round.n > 0 and last_round.kind == "evaluate"
            last_attempt = select(attempt.c.ends_with).filter_by(run=run_id, round=last_round.n, n=last_round.attempt)
            ends_with = transaction.scalar(last_attempt)
            if recipe.rounds > old_rounds and reached_final_evaluation:
                ends_with = None
                if last_round.n <= old_rounds:  # without early stopping, it would be round `old_rounds + 1`
                    raise no_more_rounds(STOPPED_EARLY, run_id, last_version)
                details |= _train_instead(transaction, run_id, last_round.n)

            stored_recipe = _with_rounds(row.recipe, recipe.rounds, recipe.args)
            if provenance:
                record_provenance(transaction, run_id, provenance)
            _set_running(transaction, run_id, stored_recipe, last_round.n)
            arguments = {"args": row.recipe.get("args"), "arguments": (row.task_code or {}).get("arguments")}
            at_end = {"version": last_version} | {name: kept for name, kept in arguments.items() if kept is not None}
            _mark_as_earlier_end(transaction, run_id, at_end)
            transaction.append_event("run", run_id, state="running", by=by, rounds=recipe.rounds)
            open_attempt(transaction, run_id, last_round.n, last_round.attempt + 1, ends_with)
            append_audit_entry(transaction, "run resumed", run_id, by=by, **details)

    def finished_versions(self, run_id: str) -> list[int]:
        """Return the versions with which a run had finished before it got more rounds, newest first."""
        with self._db.read() as connection:
            return [finish["version"] for finish in _earlier_finishes(connection, run_id)]

    def finished_with(self, run_id: str, n: int) -> Finish | None:
        """Return how a run finished after version n; None unless it then got more rounds."""
        with self._db.read() as connection:
            finishes = [finish for finish in _earlier_finishes(connection, run_id) if finish["version"] >= n]
            if not finishes:
                return None
            stored_recipe = connection.execute(select(run.c.recipe).where(run.c.id == run_id)).scalar_one()
        first = finishes[-1]
        fields = argument_fields(cast(RunFacts, first))  # the event has copied them from the run's facts
        arguments = {name: fields[name] for name in ("arguments", "other_arguments")}
        return Finish(_with_rounds(stored_recipe, first["version"], first.get("args")), arguments)


def end_after_failure(transaction: Transaction, run_id: str, reason: str) -> None:
    """End a run that can't go on. If it had finished before it got more rounds, it finishes with its newest version."""
    finishes = _earlier_finishes(transaction, run_id)
    if not finishes:
        return end_run(transaction, run_id, "failed", reason, by="coordinator")

    recipe = transaction.execute(select(run.c.recipe).where(run.c.id == run_id)).scalar_one()
    newest = transaction.execute(select(func.max(version.c.n)).where(version.c.run == run_id)).scalar_one()
    _mark_events(transaction, run_id, newest + 1, is_final=newest == recipe["rounds"])
    arguments = recipe.get("args")
    if newest == finishes[0]["version"]:  # nothing was trained with the new arguments
        arguments = finishes[0].get("args")
        change_facts(transaction, run_id, arguments=finishes[0].get("arguments", []))
    transaction.execute(update(run).where(run.c.id == run_id).values(recipe=_with_rounds(recipe, newest, arguments)))
    end_run(transaction, run_id, "finished", Why.MORE_ROUNDS_FAILED(n=newest, why=reason), by="coordinator")


def _earlier_finishes(connection: Connection | Transaction, run_id: str) -> list[dict[str, Any]]:
    """Return the facts of each event with which a run had finished before it got more rounds, newest first."""
    query = select(event.c.data).where(event.c.run == run_id, event.c.kind == "run").order_by(event.c.id.desc())
    all_facts = connection.execute(query).scalars()
    return [facts for facts in all_facts if facts.get(FINAL_STATE_KEY) == "finished" and "version" in facts]


def no_more_rounds(cause: str, run_id: str, last_version: int) -> Conflict:
    """Return the error for a run that can't get more rounds."""
    return Conflict(
        f"{cause}, so the run can't get more rounds. Start a new run from its last version: "
        f"murmur run start RECIPE --init {run_id}@{last_version}"
    )


def _with_rounds(stored_recipe: dict[str, Any], rounds: int, args: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return a run's stored recipe with other rounds and arguments, and with their epochs if it names these.

    `args` is None if the recipe was stored without them, which its hash depends on.
    """
    recipe = Recipe.model_validate(stored_recipe)
    changed = stored_recipe | {"rounds": rounds, "args": args}
    if args is None:
        del changed["args"]
    if recipe.train.total_epochs:
        changed["train"] = stored_recipe["train"] | {"total_epochs": recipe.run_timetable.epochs_in(rounds)}
    return changed


def _set_running(transaction: Transaction, run_id: str, recipe: dict[str, Any], n: int) -> None:
    """Make a run and its round n open again, and excuse that round's earlier attempts."""
    not_paused = {"held_by": None, "held_why": ""}
    values = {"state": "running", "finished_at": None, **not_paused, **reason_fields("")}
    transaction.execute(update(run).where(run.c.id == run_id).values(recipe=recipe, **values))
    transaction.execute(update(round_).where(round_.c.run == run_id, round_.c.n == n).values(closed_at=None))
    transaction.execute(update(attempt).where(attempt.c.run == run_id, attempt.c.round == n).values(excused=True))


def _mark_as_earlier_end(transaction: Transaction, run_id: str, at_end: Mapping[str, Any]) -> None:
    """Rewrite the event of the run's end, and note in it the version and the arguments with which the run ended."""
    run_events = select(event.c.id, event.c.data).where(event.c.run == run_id, event.c.kind == "run")
    for event_id, facts in transaction.execute(run_events).all():
        if facts["state"] in OVER:
            marks = {"state": EARLIER_END, FINAL_STATE_KEY: facts["state"], **at_end}
            transaction.execute(update(event).where(event.c.id == event_id).values(data=facts | marks))


def _train_instead(transaction: Transaction, run_id: str, n: int) -> dict[str, str]:
    """Turn round n, the final evaluation, into a training round that has yet to be done.

    Its metrics stay. Its sum had no updates, so the threshold is cleared: it does not bind the next cohort. Its events
    are marked as those of a final evaluation, and its manifest is deleted, because the round will get a new one.

    Returns:
        The details for the audit log: the hash of the deleted manifest, if there was one.
    """
    transaction.execute(update(round_).where(round_.c.run == run_id, round_.c.n == n).values(kind="train"))
    attempts = update(attempt).where(attempt.c.run == run_id, attempt.c.round == n)
    transaction.execute(
        attempts.where(attempt.c.state == "committed").values(state="failed", **reason_fields(Why.MORE_ROUNDS()))
    )
    transaction.execute(attempts.values(threshold=0))

    _mark_events(transaction, run_id, n, is_final=True)

    this_manifest = (manifest.c.run == run_id, manifest.c.round == n)
    sha256 = transaction.scalar(select(func.max(manifest.c.sha256)).where(*this_manifest))
    transaction.execute(delete(manifest).where(*this_manifest))
    return {"manifest": sha256} if sha256 else {}


def _mark_events(transaction: Transaction, run_id: str, n: int, *, is_final: bool) -> None:
    """Note in round n's events so far whether it was the final evaluation. The run's rounds no longer show that."""
    query = select(event.c.id, event.c.data).where(event.c.run == run_id, event.c.data["round"].as_integer() == n)
    for event_id, facts in transaction.execute(query).all():
        transaction.execute(update(event).where(event.c.id == event_id).values(data={"final": is_final} | facts))
