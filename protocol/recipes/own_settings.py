"""Combines [train] with a task's own optimizer and DataLoader, and a run's rounds with a script's own loop.

What [train] sets wins. `resolve` applies these rules at the start of a run. A site applies them again, because it may
be the only one that knows its task's values.
"""

import math
from typing import Any

from ..errors import OperatorError
from ..optimizers import TASK_OPTIMIZER
from ..studies import MIN_PEOPLE
from .pace import LEAST_ROWS
from .profile import OwnLoader, OwnLoop, OwnOptimizer
from .training import Train

MAX_DEFAULT_ROUNDS = 100  # a script with more epochs has several in each round


def with_loader(train: Train, loader: OwnLoader) -> Train:
    return _filled_in(train, {name: value for name, value in loader if value})


def with_optimizer(train: Train, own: OwnOptimizer, *, even_steps: str, has_own_work: bool = False) -> Train:
    """Fill in the optimizer's name and rate, for pages and algorithms, and for schedules that change `lr` by round.

    Args:
        even_steps: The algorithm's name if it needs SGD with one rate for a whole round; otherwise "".
        has_own_work: Whether an algorithm's own code trains.

    Raises:
        OperatorError: The run can't use this optimizer.
    """
    if not own.name or names_another(train, own.name):
        return train
    is_sgd = own.is_in_recipes and own.name == "SGD"
    if even_steps and not is_sgd:
        raise OperatorError(
            f'strategy.name = "{even_steps}" works only with SGD, not with the task\'s {own.name}: set '
            'train.optimizer = "SGD" and train.lr, or strategy.name = "fedavg"'
        ).without_data()
    if train.grouped and not own.is_in_recipes:
        raise OperatorError(
            f"train.lr_factors and weight_decays can't change the task's {own.name}: give it parameter groups"
        ).without_data()

    values: dict[str, Any] = {"optimizer": own.name if own.is_in_recipes else TASK_OPTIMIZER}
    if own.lr:
        values["lr"] = own.lr
    train = _filled_in(train, values)

    if train.grouped or (is_sgd and (even_steps or has_own_work)):  # these read the options in [train]
        return train.model_copy(update={"optimizer_options": own.options | train.optimizer_options})
    return train


def names_another(train: Train, own_name: str) -> bool:
    """Return whether [train] replaces the task's optimizer. Its rate and its schedule then go with it."""
    return train.sets("optimizer") and train.optimizer not in (own_name, TASK_OPTIMIZER)


def fit_loop(loop: OwnLoop, rounds: int | None, epochs: int | None) -> tuple[int | None, int]:
    """Return a run's rounds, and the epochs of each. By default, all of the script's epochs run.

    The rounds stay open if the script's loop has no end.

    Raises:
        OperatorError: The script has too few epochs for these rounds.
    """
    if loop.length is None:
        return rounds, epochs or 1

    most_rounds = max(rounds or 0, MAX_DEFAULT_ROUNDS)
    per_round = epochs or math.ceil(loop.length / most_rounds) or 1
    if not epochs and loop.examples_per_step:
        per_round = _steps_with_rows(loop, MIN_PEOPLE, fewest=per_round)
    possible_rounds = math.ceil(loop.length / per_round)
    if rounds is None:
        return possible_rounds, per_round
    if epochs is None and rounds > possible_rounds:  # rounding up has left the last rounds without epochs
        per_round = max(1, loop.length // rounds)
    require_enough_epochs(loop.length, loop.unit, rounds, per_round)
    return rounds, per_round


def steps_of_large_rounds(loop: OwnLoop) -> int:
    """Return the fewest steps per round with which each of a trainer's rounds has `LEAST_ROWS`, also the last."""
    assert loop.length is not None, "a trainer that counts steps has their number"
    return _steps_with_rows(loop, LEAST_ROWS, fewest=math.ceil(loop.length / MAX_DEFAULT_ROUNDS))


def _steps_with_rows(loop: OwnLoop, rows: int, *, fewest: int) -> int:
    length = loop.length or 1
    least = math.ceil(rows / loop.examples_per_step)
    return next((steps for steps in range(max(least, fewest), length) if not 0 < length % steps < least), length)


def extended_length(epochs: int, rounds: int, per_round: int) -> int:
    """Return the epochs that a script needs for these rounds. If it has enough, they stay."""
    return epochs if rounds <= math.ceil(epochs / per_round) else rounds * per_round


def require_enough_epochs(epochs: int, unit: str, rounds: int, per_round: int) -> None:
    """Raise OperatorError if a run's last round would have nothing to train."""
    possible_rounds = math.ceil(epochs / per_round)
    if rounds > possible_rounds:
        raise OperatorError(
            f"the run's rounds need {rounds * per_round} {unit}s, and the script has {epochs}: set rounds = "
            f"{possible_rounds}, or give the script more {unit}s. If it has resumed from a checkpoint, move that file "
            "away",
            # A site's own number may follow from the size of its data.
            public=f"the run's rounds need {rounds * per_round} {unit}s, and the script has fewer here: set fewer "
            f"rounds, or give the script more {unit}s",
        )


def _filled_in(train: Train, values: dict[str, Any]) -> Train:
    """Return [train] with the task's values where it sets none. They then count as set, also if a run is cloned."""
    unset_values = {name: value for name, value in values.items() if not train.sets(name)}
    return train.model_copy(update=unset_values).overriding(values)
