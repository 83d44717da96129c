"""Finds a random `collate` that stacks views of its examples, whose order changes if a batch is divided."""

import math
from typing import Any

import torch

from murmur.protocol.errors import OperatorError

from ..compute.devices import move
from ..compute.randomness import draws_random_numbers, seeded
from ..compute.undo import untraced
from ..data.collating import collate_for
from ..data.sources import sizes
from ..loss.objective import examples_of
from .loss_check import row_selector
from .task_trial import TaskTrial


def check_added_rows(trial: TaskTrial) -> None:
    """Raise OperatorError if a random batch of two examples has more rows, and the criterion depends on their order.

    Two stacked views of a and b are a, b, a, b in a whole batch, but a, a, b, b in two parts. Without random numbers,
    `check_parts` finds that.
    """
    has_collate = collate_for(trial.task, "train", trial.dataset) is not None
    if not has_collate or sizes(trial.examples)[0] < 2 or not trial.objective.needs_whole_batch:
        return

    inputs, target = move(_two_examples(trial), trial.device)
    if examples_of(inputs) <= 2 or not draws_random_numbers(lambda: _two_examples(trial), trial.device):
        return
    if _depends_on_order(trial, inputs, target):
        raise OperatorError(
            "the task's collate adds rows at random, and the criterion depends on their order, which micro-batches "
            "and processes change: return each view as a tensor of its own, with one row for each example, or train "
            "with train.micro_batch = 0 in one process"
        ).without_data()


def _two_examples(trial: TaskTrial) -> Any:
    return next(trial.session.loaded.batches(trial.examples, iter([torch.arange(2)])))


@torch.no_grad()
def _depends_on_order(trial: TaskTrial, inputs: Any, target: Any) -> bool:
    """Return whether the loss changes if the first two rows swap places."""
    model = trial.whole_model
    model.train(False)
    size = examples_of(inputs)
    select_rows = row_selector(model.module(inputs), target, size)
    if select_rows is None:  # only its position connects a row with its target
        return True

    def loss_of(rows: list[int]) -> float:
        with untraced(trial.session.loaded.state()), seeded(seed=0, device=trial.device):
            return float(trial.objective.loss(*select_rows(torch.tensor(rows))))

    in_order = loss_of([*range(size)])
    swapped = loss_of([1, 0, *range(2, size)])
    return math.isfinite(in_order) and not math.isclose(in_order, swapped, rel_tol=1e-4)
