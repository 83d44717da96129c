"""The privacy budgets of all runs. Spent amounts come from the database, only forecasts are computed."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache

from murmur.privacy.dp.plan import event_of, view_of
from murmur.protocol.recipe import Recipe
from murmur.protocol.views import RunView
from murmur.protocol.views.budgets import BudgetPage, RunBudget
from murmur.protocol.views.run_lists import RunQuery

from ..store import Store


def budgets(store: Store, query: RunQuery) -> BudgetPage:
    """A page of runs with their spent and expected privacy cost. Deleted runs have spent theirs, too."""
    page = store.runs.page(query, deleted=True)
    rounds = store.ledger.rounds([run.id for run in page.runs])
    found = tuple(_budget(run, rounds.get(run.id, {})) for run in page.runs)
    return BudgetPage(budgets=found, total=page.total, after=page.after, before=page.before)


def _budget(run: RunView, rounds: dict[str, int]) -> RunBudget:
    dp = run.recipe.dp
    return RunBudget(
        run=run.id,
        name=run.name,
        state=run.word,
        mode=dp.mode,
        done=run.round,
        planned=run.rounds,
        delta=dp.delta,
        budget=dp.budget,
        spent=run.privacy,
        forecast=forecast(run),
        simulated=run.simulation is not None,
        rounds=rounds,
    )


def forecast(run: RunView) -> float | None:
    """Epsilon if each remaining round is summed once; None for an ended run, or one without a bound."""
    if not run.recipe.dp.of_clients or run.over:
        return None
    sums = (run.privacy.spent if run.privacy else 0) + max(0, run.rounds - run.round)
    return _epsilon(run.recipe.model_dump_json(), sums) if sums else None


@lru_cache(maxsize=256)
def _epsilon(recipe_json: str, sums: int) -> float | None:
    """The epsilon of this many sums of a recipe, computed with RDP in milliseconds."""
    recipe = Recipe.model_validate_json(recipe_json)
    return view_of(recipe, [replace(event_of(recipe.dp_of_round()), count=sums)]).value
