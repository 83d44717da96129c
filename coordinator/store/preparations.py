"""How far each run before round 1 has come with its shared values, its count and its first model."""

from enum import StrEnum

from pydantic import BaseModel
from sqlalchemy import insert, select, update

from murmur.protocol.preparation import ExampleCount, Preparation, ValuesRequest, run_of_values
from murmur.protocol.reason_types import CodedReason

from .sql.database import Database, Transaction
from .tables import preparation


class Stage(StrEnum):
    """Where the shared values of a run stand."""

    NEW = "new"
    TRIED = "tried"  # the sites get those of an earlier run, if any, and say if they lack one
    NEEDED = "needed"  # a run of values must start
    COMPUTING = "computing"
    FINAL = "final"


class Progress(BaseModel, frozen=True):
    """The state of a run's preparation.

    Attributes:
        model: The blob with the starter's own first weights, which only lack the values or the code's settings.
        keeps_values: Whether these weights have been trained with the values in `terms`.
        compares: Whether the sites are known to need a comparison of their models.
        runs_of_values: How many were started.
        why_no_sums: Why the final values are those of an earlier run.
        why_by_column: Why the newest run of values only sums new columns; empty if it sums all.
        terms: What the sites get in the current attempt.
    """

    request: ValuesRequest = ValuesRequest()
    model: str = ""
    keeps_values: bool = False
    compares: bool = False
    stage: Stage = Stage.NEW
    runs_of_values: int = 0
    why_no_sums: CodedReason = ""
    why_by_column: CodedReason = ""
    terms: Preparation = Preparation()

    def with_changes(self, **fields: object) -> Progress:
        return self.model_copy(update=fields)

    def with_terms(self, **fields: object) -> Progress:
        return self.with_changes(terms=self.terms.model_copy(update=fields))

    def computing_run(self, prepared: str) -> str:
        """Return the id of the run of values that the run `prepared` waits for, or ""."""
        return run_of_values(prepared, self.runs_of_values) if self.stage is Stage.COMPUTING else ""


class Counted(BaseModel, frozen=True):
    """The result of a run's count, which it keeps. Unless it `is_exact`, the sites get a rounded number."""

    count: ExampleCount
    sites: tuple[str, ...]
    is_exact: bool


class Preparations:
    """The table of preparations. The conductor changes it through `Rounds`, which checks its lease."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def of(self, run_id: str) -> Progress:
        """Return a run's progress. One that an earlier release has started has no row until it makes some."""
        with self._db.read() as connection:
            stored = connection.scalar(select(preparation.c.progress).where(preparation.c.run == run_id))
        return Progress.model_validate(stored or {})


def store_progress(transaction: Transaction, run_id: str, progress: Progress) -> None:
    values = {"model": progress.model or None, "progress": progress.model_dump(mode="json", exclude_defaults=True)}
    if not transaction.execute(update(preparation).where(preparation.c.run == run_id).values(values)).rowcount:
        transaction.execute(insert(preparation).values(run=run_id, **values))
