"""What a run learns after its start, mostly from its sites. The column is named `task_code` after its first facts."""

from typing import Any, TypedDict, Unpack

from sqlalchemy import select, update

from .sql.database import Transaction
from .tables import run

SitesByValue = dict[str, dict[str, list[str]]]  # by name, and then by value


class RunFacts(TypedDict, total=False):
    """Those without a comment are as in `RunView`. Keys of a `dict` are sites, unless a comment says otherwise."""

    # The task's code.
    code: str
    code_ran: bool  # whether a site has reported running `code`; until then, it comes from polls
    other_code: dict[str, str]
    code_changes: list[dict[str, Any]]
    without_offer: dict[str, Any]  # each site's reason, from `reasons.to_json`

    # The script's arguments.
    arguments: list[dict[str, Any]]  # each set of "values" with the "sites" that use it
    changed_arguments: dict[str, list[str]]  # by argument, the sites that have changed it during the run

    # What a script has loaded and trained with.
    training_settings: SitesByValue
    libraries: SitesByValue
    files: SitesByValue
    modules: SitesByValue

    # The sites' data and state.
    names: list[dict[str, Any]]  # each `FoundNames` as "found", with the "sites" that have it
    omitted: dict[str, dict[str, int]]  # each site's `Omitted`
    site_columns: dict[str, Any]
    shrunk: list[str]
    unprotected: list[str]
    warnings: list[dict[str, Any]]  # each `SiteWarning`
    epsilons: dict[str, dict[str, Any]]  # each site's `ScriptEpsilon`
    training_data: dict[str, list[str]]  # by the data's name
    data_first_used: dict[str, str]  # likewise
    first_data: list[str]
    test_rows: dict[str, str]  # that of `RanWith`, in an evaluation
    lost_state: dict[str, int]

    # The first and the final model.
    model_is_random: bool
    model_is_from_code: bool
    why_model_replaced: Any  # from `reasons.to_json`
    ends_with: int | None

    has_earlier_rules: bool  # see `earlier_rules`


def lock_facts(transaction: Transaction, run_id: str) -> RunFacts:
    """Return a run's facts for a change. Both the conductor and the sites' reports write them."""
    return transaction.scalar(select(run.c.task_code).where(run.c.id == run_id).with_for_update()) or {}


def change_facts(transaction: Transaction, run_id: str, **changes: Unpack[RunFacts]) -> None:
    """Replace some of a run's facts, and keep the others."""
    facts = lock_facts(transaction, run_id)
    if facts | changes != facts:
        transaction.execute(update(run).where(run.c.id == run_id).values(task_code=facts | changes))
