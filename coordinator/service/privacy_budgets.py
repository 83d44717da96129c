"""The privacy budgets of all runs. Spent amounts come from the database, only forecasts are computed."""

from dataclasses import replace
from functools import lru_cache

from murmur.privacy.dp.plan import event_of, view_of
from murmur.protocol.recipe import Recipe
from murmur.protocol.views import RunView
from murmur.protocol.views.budgets import BudgetPage, RunBudget
from murmur.protocol.views.run_lists import RunQuery

from ..store import Store


def budgets(store: Store, query: RunQuery) -> BudgetPage:
    """Return a page of runs with their spent and expected privacy cost. Deleted runs have spent theirs, too."""
    page = store.runs.page(query, deleted=True)
    rounds = store.ledger.rounds([run.id for run in page.runs])
    run_budgets = tuple(_budget(run, rounds.get(run.id, {})) for run in page.runs)
    return BudgetPage(budgets=run_budgets, total=page.total, after=page.after, before=page.before)


def _budget(run: RunView, rounds: dict[str, int]) -> RunBudget:
    """Return a run's row in the list of budgets. `rounds` counts each client's accepted training updates."""
    dp = run.recipe.dp
    return RunBudget(
        run=run.id,
        name=run.name,
        state=run.word,  # the state, except that a paused simulation is "interrupted"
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
    """Return the final epsilon if each remaining round is summed once, or None if the run has ended or has no bound."""
    if not run.recipe.dp.of_clients or run.over:
        return None

    spent_sums = run.privacy.spent if run.privacy else 0
    remaining_rounds = max(0, run.rounds - run.round)
    sums = spent_sums + remaining_rounds
    return _epsilon(run.recipe.model_dump_json(), sums) if sums else None


@lru_cache(maxsize=256)
def _epsilon(recipe_json: str, sums: int) -> float | None:
    """Return the epsilon after `sums` noisy sums. Rényi DP accounting takes milliseconds; JSON makes a cache key."""
    recipe = Recipe.model_validate_json(recipe_json)
    event = replace(event_of(recipe.dp_of_round()), count=sums)
    return view_of(recipe, [event]).value
