"""The training settings of a single round, with the algorithm's changes and the round's learning rate.

Schedules over rounds are applied here and nowhere else. Clients only see another `train.lr`, so agents and all backends
of a simulation follow them. The result is a `Train`, so it can't be stored as a run's `Recipe`.
"""

from murmur.protocol.algorithms import RoundPlan
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.training import Train, changed_train

SMALLEST_LR = 1e-12  # agents refuse a rate of 0, and SCAFFOLD divides by it


def train_of_round(recipe: Recipe, plan: RoundPlan, round: int) -> Train:
    """Return the training settings of one round.

    Args:
        recipe: The run's recipe.
        plan: What the run's own algorithm asks of the round. Its learning rate is scheduled like the recipe's.
        round: The number of the round. Rounds without training get the rate of the nearest training round.
    """
    train = changed_train(recipe.train_at_sites, plan.train, recipe.strategy.name)
    rounds_trained = max(0, min(round - plan.rounds_measured, recipe.rounds) - 1)

    if train.lr_decay != 1:
        train = _with_decay(train, rounds_trained)
    if train.scheduled and recipe.strategy.schedules_by_round:
        factor = train.schedule_factor(rounds_trained, recipe.rounds)
        train = _with_factor(train, factor).model_copy(update={"schedule": "constant", "warmup": 0.0})

    return train


def lr_before_schedule(recipe: Recipe, plan: RoundPlan, train: Train) -> float:
    """Return the run's rate if a schedule has changed it to that of `train`, and otherwise 0.

    A site needs it to apply the same factor to a task's own rate.
    """
    return recipe.train.lr if train.lr != recipe.train.lr and "lr" not in plan.train else 0.0


def _with_decay(train: Train, rounds_trained: int) -> Train:
    decays = rounds_trained
    if train.lr_decay_after:
        decays = sum(rounds <= rounds_trained for rounds in train.lr_decay_after)
    return _with_factor(train, train.lr_decay**decays).without_decay()


def _with_factor(train: Train, factor: float) -> Train:
    return train.model_copy(update={"lr": max(train.lr * factor, SMALLEST_LR)})
