"""The rules of `strategy.name = "auto"`: where it applies, and how many rounds it has.

With FedAvg, each of K sites takes a K-th of the steps that pooled training takes, and drifts towards its own data.
With `auto`, a site repeats its data (`pace.py`), and corrects each gradient (`engine.local.correction`). The correction
is from the round before, so a short training needs several rounds in an epoch. In the second half of the rounds,
BatchNorm has the shared statistics (`engine.local.shared_statistics`).
"""

import math

from ..evaluation.baseline_values import BaselineValues
from ..metrics import lower_is_better
from ..reasons import Reason, Why
from .choices import DEFAULTS
from .inputs import InputKind
from .pace import LEAST_ROWS, Loader, Pace
from .recipe import Recipe
from .timetable import FEWEST_ROUNDS, Timetable

WANTED_ROUNDS = 16
_WHOLE_PASS_ROUNDS = 4  # up to so many sites, an epoch keeps a round for each: at equal sizes, one whole pass
WELL_BEHIND = 0.02  # of the pooled model's value
DRIFT_WARNING = (
    "most sites' own training fits their data much better than the shared model. Their data differ so much that it "
    "may end below pooled training. More epochs help"
)


def wanted_rounds_per_epoch(epochs: int) -> int:
    return max(1, round(WANTED_ROUNDS / epochs))


def affordable_rounds_per_epoch(pooled_examples: int, sites: int) -> int:
    """Return the most rounds with which no site exceeds a pooled epoch, although each round needs `LEAST_ROWS`.

    Some rounds always stay, with which only a site that has much of the data does that.
    """
    affordable = pooled_examples // LEAST_ROWS - 1  # the round that ends the first pass may be twice as long
    return max(affordable, FEWEST_ROUNDS, min(sites, _WHOLE_PASS_ROUNDS))


def with_divided_epochs(recipe: Recipe, most_rounds: int | None) -> Recipe:
    """Return a recipe of one round for each epoch with the rounds that `auto` wants, or else with `most_rounds`."""
    epochs = recipe.rounds
    per_epoch = max(1, most_rounds // epochs) if most_rounds else wanted_rounds_per_epoch(epochs)
    timetable = Timetable(rounds_per_epoch=per_epoch, is_final=False)
    return recipe.model_copy(update={"rounds": epochs * per_epoch, "timetable": timetable})


def fitted_to_data(recipe: Recipe, pooled_examples: int, sites: int) -> Recipe:
    """Return a run's final recipe, once its sites have counted their examples."""
    if not recipe.awaits_count:
        return recipe
    epochs = recipe.run_timetable.epochs_in(recipe.rounds)
    per_epoch = min(recipe.rounds_per_epoch, affordable_rounds_per_epoch(pooled_examples, sites))
    rounds = epochs * per_epoch
    own_statistics_rounds = _own_statistics_rounds(rounds) if sites > 1 else 0
    timetable = Timetable(rounds_per_epoch=per_epoch, own_statistics_rounds=own_statistics_rounds)
    recipe = recipe.model_copy(update={"rounds": rounds, "timetable": timetable})
    return recipe.with_patience_of_script(pooled_examples)


def with_fewer_rounds(recipe: Recipe, round: int, why: Reason) -> Recipe:
    """Return the recipe of a run whose script can't fill this round, for one of the `SCRIPT_LIMITS`.

    Unless the script has stopped, this round and all later ones are whole epochs. A begun epoch has no rest. For
    example, 4 epochs of 4 rounds have 5 rounds if round 3 can't be a part of an epoch.
    """
    if why.code is Why.SCRIPT_HAS_STOPPED:
        return recipe.model_copy(update={"rounds": round - 1})

    timetable = recipe.run_timetable
    ended_rounds = round - 1
    rounds = ended_rounds + timetable.epochs_in(recipe.rounds) - timetable.epochs_in(ended_rounds)
    changes = {"divided_rounds": ended_rounds} if ended_rounds else {"rounds_per_epoch": 1}
    if timetable.own_statistics_rounds >= round:  # BatchNorm is yet to freeze
        changes["own_statistics_rounds"] = max(round, _own_statistics_rounds(rounds)) if rounds > 2 else 0
    return recipe.model_copy(update={"rounds": rounds, "timetable": timetable.model_copy(update=changes)})


def _own_statistics_rounds(rounds: int) -> int:
    return math.ceil(rounds / 2) if rounds > 2 else 0  # round 1 starts without any


def mean_passes(recipe: Recipe, examples: int, pooled_examples: int, batch_size: int) -> float:
    """Return how often a site passes over its data in a mean round, for each of `train.epochs`."""
    loader = Loader(examples=examples, batches=math.ceil(examples / batch_size), batch_size=batch_size)
    pace = Pace(pooled_examples=pooled_examples, rounds_per_epoch=recipe.rounds_per_epoch)
    return pace.plan(loader).length / loader.batches / recipe.rounds_per_epoch


def why_not_auto(recipe: Recipe, kind: InputKind, sites: int) -> str:
    """Return why a run of this many sites must be FedAvg, as a clause; "" if the method applies."""
    strategy = recipe.strategy
    has_small_ring = recipe.secure.on and recipe.secure.ring_bits < DEFAULTS["secure.ring_bits"]
    obstacles = {
        "differential privacy would not protect the gradients that it sends": recipe.dp.mode != "off",
        f"a {kind.noun} takes its own steps": kind is InputKind.CUSTOM_LOOP,
        "it needs at least two rounds": recipe.rounds < 2,
        "cohort.size leaves out sites, whose gradients would be outdated": 0 < recipe.cohort.size < sites,
        "late updates (cohort.max_late) have outdated gradients": recipe.cohort.max_late > 0,
        "strategy.combine replaces the mean": strategy.combine != "mean",
        "the run has its own server step": strategy.has_own_server,
        "equal weights hide the number of examples": strategy.weight_cap == 1,
        "secure.ring_bits is too small for gradients": has_small_ring,
        "train.standardize rescales the steps of SGD": recipe.train.standardize and recipe.train.optimizer == "SGD",
        "[parallel] gives processes different weights": not recipe.parallel.has_common_steps,
    }
    return next((why for why, applies in obstacles.items() if applies), "")


def advice_after_baselines(recipe: Recipe, values: BaselineValues) -> str:
    """Return a sentence if FedAvg has ended well behind pooled training, and `auto` would apply; otherwise ""."""
    if values.pooled is None or not recipe.strategy.is_fedavg:
        return ""
    gap = values.pooled - values.federated
    if lower_is_better(values.metric):
        gap = -gap
    if gap <= WELL_BEHIND * abs(values.pooled) or why_not_auto(recipe, InputKind.TASK, len(values.by_site)):
        return ""
    return "FedAvg has ended behind pooled training. Try --strategy auto, with which each site computes more."
