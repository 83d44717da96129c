"""Checks that a task's metrics are sums and counts, which can be added over batches and sites."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError
from murmur.protocol.metrics import Totals

from ..compute.devices import move
from ..compute.precision import Precision, autocast
from ..compute.snapshot import Snapshot
from ..compute.trees import leaves_of, tensors_of
from ..compute.undo import untraced
from ..data.batches import load
from ..data.collating import collate_for
from ..data.sources import Stream, example_count, spread_rows
from ..loss.state import loss_parts
from ..loss.task_attributes import TaskAttributes
from ..parallel.whole_batch import Pair
from ..session import Session
from ..task.task import Task, optional
from .loss_check import row_selector
from .task_trial import TaskTrial

EXAMPLES = 16  # at most
TOLERANCE = 1e-3
HALF_PRECISION_TOLERANCE = 0.02  # a sum in bf16 has a relative error of up to 0.4 % for each rounding


@torch.no_grad()
def check_metrics(trial: TaskTrial) -> None:
    """Raise OperatorError for a metric of the run whose value depends on how a batch is divided."""
    dataset = trial.measured
    if dataset is None or isinstance(dataset, Stream) or not example_count(dataset):
        return
    rows = spread_rows(dataset, min(EXAMPLES, trial.examples_per_pass))[0]

    # The model runs once, so that its own randomness and rounding make no difference.
    (output, target), *others = forward_rows(trial.session, dataset, rows, trial.precision)
    select_rows = row_selector(output, target, len(rows))
    if others or select_rows is None or not _can_be_divided(output, target, len(rows)):
        return

    positions = torch.arange(len(rows))
    quarter = max(1, len(rows) // 4)  # equal parts would hide a mean with the count 1
    pairs = [select_rows(part) for part in (positions, positions, positions[:quarter], positions[quarter:])]
    with autocast(trial.precision, trial.device):
        whole, repeated, *parts = measure_pairs(trial.task, pairs)

    has_half_outputs = any(tensor.dtype in (torch.float16, torch.bfloat16) for tensor in tensors_of(output))
    tolerance = HALF_PRECISION_TOLERANCE if has_half_outputs or trial.precision != "fp32" else TOLERANCE
    reported = [name for name in whole if name in trial.job.metrics]
    repeatable = [name for name in reported if _adds_up(name, whole, [repeated], tolerance)]
    if not_additive := [name for name in repeatable if not _adds_up(name, whole, parts, tolerance)]:
        raise OperatorError(
            f"{', '.join(not_additive)} does not add up over the parts of a batch, so its value would be wrong: give "
            "the sum over the batch and what it is divided by, as in (correct.sum(), len(target)), or compute it from "
            "all examples in scores(outputs, targets)"
        )


@torch.no_grad()
def forward_rows(session: Session, dataset: Dataset[Any], rows: Tensor, precision: Precision) -> list[Pair]:
    """Return output and target for rows of one data set: as one pair, or one for each if their shapes differ."""
    collate = collate_for(session.task, session.loaded.split_of(dataset))
    # This uses none of the task's workers, which take too long to start.
    [batches] = load(dataset, iter([rows]), collate=collate, ragged=True)
    session.model.train(False)
    outputs = session.model.outputs([inputs for inputs, _ in batches], precision) or ()
    return [(output, move(target, session.ranks.device)) for output, (_, target) in zip(outputs, batches, strict=True)]


@torch.no_grad()
def measure_pairs(task: Task, pairs: Sequence[Pair]) -> list[Totals]:
    """Return the task's `metrics` for each output and target. A task that counts or keeps them does not notice."""
    measure = optional(task, "metrics")
    assert measure is not None, "the caller has looked"
    with untraced(TaskAttributes(task), Snapshot(loss_parts(task, members=["metrics"]))):
        return [_as_floats(checked_pairs(measure(output, target))) for output, target in pairs]


def _as_floats(measured: Mapping[str, tuple[Tensor | float, float]]) -> Totals:
    return {name: (float(total), float(count)) for name, (total, count) in measured.items()}


def checked_pairs(measured: Any) -> dict[str, tuple[Tensor | float, float]]:
    """Return the result of the task's `metrics` as {name: (sum, count)}, or raise OperatorError."""
    if isinstance(measured, Mapping) and all(
        isinstance(pair, (tuple, list)) and len(pair) == 2 for pair in measured.values()
    ):
        return {str(name): (total, count) for name, (total, count) in measured.items()}
    raise OperatorError("the task's metrics must be a dict of pairs: {name: (sum, count)}")


def _can_be_divided(output: Any, target: Any, size: int) -> bool:
    """Return whether all that may belong to the examples is in tensors with a row for each."""
    has_list_of_examples = sum(not isinstance(leaf, Tensor) for leaf in leaves_of(target)) >= size
    has_only_rows = all(tensor.shape[:1] == (size,) for tensor in tensors_of(output))
    return size >= 2 and has_only_rows and not has_list_of_examples


def _adds_up(name: str, whole: Totals, parts: Sequence[Totals], tolerance: float) -> bool:
    """Return whether the parts' sums and counts give the metric's value for the whole, apart from rounding."""
    total, count = whole[name]
    pairs = [part[name] for part in parts if name in part]
    parts_total = sum(part_total for part_total, _ in pairs)
    parts_count = sum(part_count for _, part_count in pairs)
    return math.isclose(total * parts_count, parts_total * count, rel_tol=tolerance, abs_tol=1e-6)
