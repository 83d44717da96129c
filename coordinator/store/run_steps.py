"""The steps in the life of a run: its start, its rounds and attempts, a pause, and its end.

Each is a part of its caller's transaction, so that runs, rounds, simulations and restores share them.
"""

from collections.abc import Sequence
from typing import Literal

from sqlalchemy import (
    bindparam,
    delete,
    insert,
    or_,
    select,
    update,
)

from murmur.protocol.algorithms import RoundPlan
from murmur.protocol.encoding import canonical_json, sha256_hex
from murmur.protocol.evaluation.question import evaluation_question
from murmur.protocol.messages import ModelChange
from murmur.protocol.reasons import Why, as_reason, reason_fields
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.provenance import Provenance
from murmur.rounds.masked_format import WideningByGroup

from .access.audit import append_audit_entry
from .attempts import Outcome, erase_inline_updates, same_attempt
from .deletion import delete_intermediate_versions
from .late_work import end_late_work
from .results import add_version
from .sql.database import Transaction
from .tables import assignment, attempt, evaluation, lost_attempt, preparation, round_, run


def start_run(
    transaction: Transaction,
    run_id: str,
    recipe: Recipe,
    *,
    sha256: str,
    size: int,
    by: str,
    owner: str | None = None,
    code: str = "",
    state: str | None = None,
) -> None:
    """Insert a run and its version 0, and log the start. The caller opens the first round.

    Args:
        transaction: The transaction.
        run_id: The new run's id.
        recipe: Its settings.
        sha256: The blob of version 0. If empty, the run has no version yet.
        size: The size of that blob in bytes.
        by: The name of the account that starts the run.
        owner: The id of that account.
        code: The SHA-256 of the starter's task file.
        state: The blob with the first server state of the run's custom algorithm.
    """
    settings = recipe.model_dump(mode="json", exclude={"description", "tags"})  # these may change, a recipe may not
    new_run = insert(run).values(
        id=run_id,
        name=recipe.name,
        state="running",
        recipe=settings,
        description=recipe.description,
        tags=" ".join(recipe.tags),
        task=recipe.task,
        dp=recipe.dp.mode != "off",
        masked_seed=recipe.seed if recipe.secure.on else None,  # lets `Runs.repeated_recipes` find the run
        created_at=transaction.now,
        created_by=by,
        owner=owner,
        code=code,
    )
    transaction.execute(new_run)

    if question := evaluation_question(recipe.strategy):  # the run evaluates a model
        transaction.execute(insert(evaluation).values(run=run_id, model=question.model, against=question.against))
    if sha256:
        add_version(
            transaction,
            {"run": run_id, "n": 0, "sha256": sha256, "bytes": size, "contributors": [], "optimizer": state},
        )

    transaction.append_event("run", run_id, state="running", by=by, name=recipe.name)
    recipe_sha256 = sha256_hex(canonical_json(settings))
    model_details = {"model": sha256} if sha256 else {}
    append_audit_entry(transaction, "run started", run_id, by=by, recipe=recipe_sha256, **model_details)


def record_provenance(transaction: Transaction, run_id: str, provenance: Provenance) -> None:
    values = provenance.model_dump(mode="json", exclude_defaults=True)
    transaction.execute(update(run).where(run.c.id == run_id).values(provenance=values))


def add_remarks(transaction: Transaction, run_id: str, notes: Sequence[str], warnings: Sequence[str] = ()) -> None:
    """Add to what a run says that it has learned since its start."""
    stored = Provenance.model_validate(transaction.scalar(select(run.c.provenance).where(run.c.id == run_id)) or {})
    remarks = {
        "preparation": tuple(dict.fromkeys((*stored.preparation, *notes))),
        "warnings": tuple(dict.fromkeys((*stored.warnings, *warnings))),
    }
    record_provenance(transaction, run_id, stored.model_copy(update=remarks))


def add_first_version(transaction: Transaction, run_id: str, outcome: Outcome, *, client: str | None) -> None:
    """Give a run its version 0, store its completed recipe, and open round 1.

    `client` has created that version. Without one, it is the chosen model, with the run's shared values if any.
    """
    assert outcome.recipe is not None and outcome.sha256 is not None
    files = {"sha256": outcome.sha256, "bytes": outcome.bytes, "optimizer": outcome.optimizer}
    add_version(transaction, {"run": run_id, "n": 0, "contributors": [], **files})
    origin = {"client": client} if client else {"chosen": True}
    transaction.append_event("model", run_id, version=0, sha256=outcome.sha256, **origin)

    recipe_sha256 = begin_training(transaction, run_id, outcome.recipe, outcome.plan)
    by = client or "coordinator"
    append_audit_entry(transaction, "first model created", run_id, by=by, recipe=recipe_sha256, model=outcome.sha256)


def begin_training(transaction: Transaction, run_id: str, recipe: Recipe, plan: RoundPlan | None) -> str:
    """End a run's preparation: store its final recipe, and open round 1. Return that recipe's SHA-256."""
    settings = recipe.model_dump(mode="json")
    transaction.execute(update(run).where(run.c.id == run_id).values(recipe=settings))
    transaction.execute(delete(preparation).where(preparation.c.run == run_id))
    open_first_round(transaction, run_id, recipe, plan)
    return sha256_hex(canonical_json(settings))


def shorten_run(transaction: Transaction, run_id: str, n: int, recipe: Recipe, why: str, *, by: str) -> None:
    """Store the new rounds and timetable of a run whose script can't fill its open round `n`, and say why."""
    stored = transaction.execute(select(run.c.recipe).where(run.c.id == run_id)).scalar_one()
    settings = stored | recipe.model_dump(mode="json", include={"rounds", "timetable"})
    transaction.execute(update(run).where(run.c.id == run_id).values(recipe=settings))
    add_remarks(transaction, run_id, notes=(), warnings=[why])
    if n > recipe.rounds:
        transaction.execute(update(round_).where(round_.c.run == run_id, round_.c.n == n).values(kind="evaluate"))
    append_audit_entry(transaction, "recipe completed", run_id, by=by, recipe=sha256_hex(canonical_json(settings)))


def open_first_round(transaction: Transaction, run_id: str, recipe: Recipe, plan: RoundPlan | None) -> None:
    open_round(transaction, run_id, 1, first_round_kind(recipe, plan), plan=plan)


def first_round_kind(recipe: Recipe, plan: RoundPlan | None) -> str:
    """Return what round 1 does. Without a custom algorithm's plan it trains, or evaluates if there are no rounds."""
    if plan:
        return plan.kind
    return "train" if recipe.rounds else "evaluate"


def open_round(
    transaction: Transaction,
    run_id: str,
    n: int,
    kind: str,
    *,
    clip_norm: float | None = None,
    plan: RoundPlan | None = None,
    shifts: tuple[int, ...] = (),
    widening: WideningByGroup | None = None,
    change: ModelChange | None = None,
    resting: str | None = None,
) -> None:
    """Open round `n` with its first attempt, in the transaction that closes the previous one.

    The keyword arguments are those of that round's `Outcome`.
    """
    settings = {
        "clip_norm": clip_norm,
        "plan": plan.model_dump(mode="json") if plan else None,
        "shifts": list(shifts) or None,
        "change": change.model_dump() if change else None,
        "resting": resting,
    }
    transaction.execute(
        insert(round_).values(run=run_id, n=n, kind=kind, attempt=1, opened_at=transaction.now, **settings)
    )
    open_attempt(transaction, run_id, n, 1, widening=widening)


def open_attempt(
    transaction: Transaction,
    run_id: str,
    round_n: int,
    n: int,
    ends_with: int | None = None,
    widening: WideningByGroup | None = None,
) -> None:
    """Open attempt `n` of a round, which begins by selecting clients, and make it the round's current one.

    Attempts that a restore has lost are stored as failed, and the next free number is taken instead.
    """
    now = transaction.now
    values = {"run": run_id, "round": round_n, "opened_at": now, "state_at": now}
    lost_numbers = set(transaction.execute(_LOST_NUMBERS, {"run": run_id, "round": round_n}).scalars())
    while n in lost_numbers:
        lost = {"n": n, "state": "failed", "closed_at": now, "excused": True, **reason_fields(Why.ATTEMPT_LOST())}
        transaction.execute(insert(attempt).values(**values, **lost))
        n += 1

    widened_groups = {group: steps for group, steps in (widening or {}).items() if steps}
    values |= {"n": n, "state": "selecting", "ends_with": ends_with, "widening": widened_groups or None}
    transaction.execute(insert(attempt).values(**values))
    this_round = (round_.c.run == run_id, round_.c.n == round_n)
    transaction.execute(update(round_).where(*this_round).values(attempt=n))
    transaction.append_event("phase", run_id, round=round_n, attempt=n, state="selecting")


_LOST_NUMBERS = select(lost_attempt.c.attempt).filter_by(run=bindparam("run"), round=bindparam("round"))


def pause_run(transaction: Transaction, run_id: str, why: str, *, by: str) -> bool:
    """Pause a running run, as `Runs.pause` describes."""
    not_paused = run.c.held_by.is_(None)
    paused_by_coordinator = run.c.held_by == ""
    may_pause = or_(not_paused, paused_by_coordinator) if by else not_paused
    values = {"held_by": by, "held_why": why, "reason_data": as_reason(why).data}
    if not transaction.execute(update(run).where(run.c.id == run_id, may_pause).values(**values)).rowcount:
        return False

    transaction.append_event("run", run_id, state="paused", by=by or "coordinator", **reason_fields(why))
    if by:
        append_audit_entry(transaction, "run paused", run_id, by=by)
    return True


def end_run(
    transaction: Transaction, run_id: str, state: Literal["finished", "failed", "stopped"], reason: str = "", *, by: str
) -> None:
    """End a run that was not stopped by a user. `by` names what executed it, for the audit log."""
    transaction.execute(update(run).where(run.c.id == run_id).values(state=state, **reason_fields(reason)))
    close_run(transaction, run_id, reason)

    stored_reason = reason_fields(reason) if reason else {}
    transaction.append_event("run", run_id, state=state, **stored_reason)
    details = {"reason": reason} if reason else {}
    append_audit_entry(transaction, f"run {state}", run_id, by=by, **details)


def close_run(transaction: Transaction, run_id: str, reason: str) -> None:
    """Record the end of a run, delete the versions that its kind must not keep, and cancel its open attempt."""
    transaction.execute(update(run).where(run.c.id == run_id).values(finished_at=transaction.now))
    delete_intermediate_versions(transaction, run_id)
    end_late_work(transaction, Why.LATE_UPDATE_UNUSED(), assignment.c.run == run_id)

    is_open = (attempt.c.run == run_id, attempt.c.closed_at.is_(None))
    erase_inline_updates(transaction, same_attempt(), *is_open)
    open_attempts = update(attempt).where(*is_open)
    transaction.execute(
        open_attempts.values(
            state="failed", closed_at=transaction.now, state_at=transaction.now, **reason_fields(reason)
        )
    )
    open_rounds = update(round_).where(round_.c.run == run_id, round_.c.closed_at.is_(None))
    transaction.execute(open_rounds.values(closed_at=transaction.now))
