"""Finds a `collate` whose batches depend on which examples it gets together, although it gets only micro-batches."""

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from ..compute.devices import CPU
from ..compute.randomness import draws_random_numbers, seeded
from ..compute.trees import tensors_of
from ..compute.undo import untraced
from ..data.collating import collate_for
from ..data.sources import sizes
from ..loss.objective import examples_of
from ..task.check_result import CheckResult, yellow
from .task_trial import TaskTrial

SEEDS = 4  # because an augmentation may be applied only to some batches


def check_mixing(trial: TaskTrial) -> Iterator[CheckResult]:
    """Warn if the first of three examples becomes another input when its neighbor changes, as with mixup."""
    if _can_try(trial) and any(_mixes_examples(trial, seed) for seed in range(SEEDS)):
        problem = (
            "the task's collate combines the examples of a batch, but it gets only one micro-batch at a time, so the "
            "result differs from that of whole batches"
        )
        yield yellow("loss", problem, "set train.micro_batch = 0 and lower train.batch_size if memory is short")


def check_added_rows(trial: TaskTrial) -> Iterator[CheckResult]:
    """Warn if a random batch of two examples has more rows, as if two views of each are stacked."""
    if not _can_try(trial) or not trial.objective.needs_whole_batch:
        return
    inputs, _ = _batch(trial, [0, 1], seed=0)
    if examples_of(inputs) > 2 and draws_random_numbers(lambda: _collate(trial, [0, 1]), trial.device):
        problem = (
            "the task's collate adds rows at random, and batches are divided, so Murmur can't check that the criterion "
            "finds them in the order that it expects"
        )
        yield yellow("loss", problem, "return each view as a tensor of its own, with one row for each example")


def _can_try(trial: TaskTrial) -> bool:
    return collate_for(trial.task, "train", trial.dataset) is not None and sizes(trial.examples)[0] >= 3


def _mixes_examples(trial: TaskTrial, seed: int) -> bool:
    with_second, with_third = (_first_inputs(trial, [0, other], seed) for other in (1, 2))
    pairs = zip(with_second, with_third, strict=False)
    return any(first.shape == second.shape and not first.allclose(second, equal_nan=True) for first, second in pairs)


def _first_inputs(trial: TaskTrial, rows: list[int], seed: int) -> list[Tensor]:
    inputs, _ = _batch(trial, rows, seed)
    return [tensor[0] for tensor in tensors_of(inputs) if tensor.is_floating_point() and tensor.shape[:1] == (2,)]


def _batch(trial: TaskTrial, rows: list[int], seed: int) -> Any:
    with untraced(trial.session.loaded.state()), seeded(seed, CPU):
        return _collate(trial, rows)


def _collate(trial: TaskTrial, rows: list[int]) -> Any:
    return next(trial.session.loaded.batches(trial.examples, iter([torch.tensor(rows)])))
