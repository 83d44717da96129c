"""Runs that began under rules which this release lacks. A migration marks them. They keep their versions, and end."""

from sqlalchemy import func, select

from murmur.protocol.errors import Conflict
from murmur.protocol.reasons import Reason, Why
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.system.commands import command_line

from .run_steps import end_run
from .sql.database import Database, Transaction
from .tables import run, version

_IS_MARKED = run.c.task_code["has_earlier_rules"].as_boolean()


def stop_marked_runs(db: Database) -> None:
    with db.write() as transaction:
        for run_id in transaction.execute(select(run.c.id).where(run.c.state == "running", _IS_MARKED)).scalars().all():
            end_run(transaction, run_id, "stopped", _reason(transaction, run_id), by="coordinator")


def require_current_rules(transaction: Transaction, run_id: str) -> None:
    """Raise Conflict if the run is marked, and so can't continue."""
    if transaction.scalar(select(_IS_MARKED).where(run.c.id == run_id)):
        raise Conflict(_reason(transaction, run_id))


def _reason(transaction: Transaction, run_id: str) -> Reason:
    row = transaction.execute(select(run.c.recipe, run.c.simulation).where(run.c.id == run_id)).one()
    if RunKind.of(row.recipe["strategy"]["name"]) is not RunKind.TRAINING or row.simulation:
        return Why.RULES_CHANGED()

    newest = transaction.scalar(select(func.max(version.c.n)).where(version.c.run == run_id))
    start_model = () if newest is None else ("--init", f"{run_id}@{newest}")
    return Why.TRAINING_RULES_CHANGED(command=command_line("murmur", "run", "clone", run_id, *start_model))
