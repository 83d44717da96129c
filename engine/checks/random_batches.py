"""Finds out whether held-out batches are random, as after an augmentation that was meant only for training."""

import logging
from collections.abc import Iterator
from itertools import cycle, islice
from time import monotonic
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from ..compute.devices import default_device, move
from ..compute.randomness import seeded
from ..compute.trees import clone_tensors, map_leaves
from ..data.batches import load
from ..data.collating import Collate, collate_for, collates_by_split
from ..data.digests import digest_of
from ..data.examples import as_pair, rows_in
from ..data.sources import Stream, row_reader, spread_rows
from ..task.check_result import CheckResult, yellow
from ..task.task import Task, optional
from .metrics_check import measure_pairs
from .task_trial import TaskTrial

log = logging.getLogger(__name__)

BATCH_SIZE = 4  # even, because some versions of mixup need pairs
ROWS = 16  # of each data set
# An augmentation of one batch in ten is missed in 1.5 % of the checks, one of every twentieth example in 0.03 %.
REPEATS = 40
STREAM_ROWS = 64  # a stream is read only twice, because it may take long to start
TIME_LIMIT_S = 1.0  # for each series of repeats, after the two calls that a comparison needs


def may_have_random_batches(trial: TaskTrial) -> bool:
    """Return whether the measured batches come from the task's code, and not straight from stored tensors."""
    if trial.measured is None:
        return False
    return (
        collate_for(trial.task, trial.measured_split, trial.measured) is not None or row_reader(trial.measured) is None
    )


def check_random_batches(trial: TaskTrial) -> Iterator[CheckResult]:
    assert trial.measured is not None, "the check applies to measured data"
    batch_size = trial.job.train.micro_batch_size
    warning = find_random_batches(trial.task, trial.measured_split, trial.measured, batch_size)
    if warning and not _varies_without_effect(trial, trial.measured):
        yield warning


def _varies_without_effect(trial: TaskTrial, dataset: Dataset[Any]) -> bool:
    """Return whether only a part of the target is random that neither the loss nor the metrics use.

    Mixup with a share of 1 still draws partners, for example.
    """
    collate = collate_for(trial.task, trial.measured_split, dataset)
    measures_in_other_ways = optional(trial.task, "scores") or optional(trial.task, "predictions")
    if collate is None or measures_in_other_ways or isinstance(dataset, Stream) or trial.session.mesh.splits_model:
        return False

    rows = spread_rows(dataset, min(BATCH_SIZE, trial.examples_per_pass))[0]
    try:
        batches = [next(load(dataset, iter([rows]), collate=collate)) for _ in _repeats()]
        inputs_vary = len({digest_of(inputs) for inputs, _ in batches}) > 1
        targets_vary = len({digest_of(target) for _, target in batches}) > 1
        return targets_vary and not inputs_vary and _give_equal_results(trial, batches)
    except Exception:  # the evaluation reports it
        return False


@torch.no_grad()
def _give_equal_results(trial: TaskTrial, batches: list[Any]) -> bool:
    """Return whether batches with equal inputs have the same loss and metrics."""
    trial.session.eval()
    output = trial.session.module(move(batches[0][0], trial.device))
    targets = [move(target, trial.device) for _, target in batches]
    losses = {float(trial.objective.loss(output, target)) for target in targets}
    if optional(trial.task, "metrics") is None:
        return len(losses) == 1
    metrics = measure_pairs(trial.task, [(output, target) for target in targets])
    return len(losses) == 1 and all(totals == metrics[0] for totals in metrics)


def find_random_batches(
    task: Task, split: str, dataset: Dataset[Any], batch_size: int = BATCH_SIZE
) -> CheckResult | None:
    """Return a warning if the same rows of a split give different batches, or None.

    It never raises an error of the task, and leaves the global generators as they were.

    Args:
        batch_size: The most examples to collate at once.
    """
    collate = collate_for(task, split, dataset)
    if collate is None and row_reader(dataset) is not None:  # stored tensors
        return None

    try:
        with seeded(seed=0, device=default_device()):
            if isinstance(dataset, Stream):
                return _check_stream(task, split, dataset, min(batch_size, BATCH_SIZE))
            return _check_rows(task, split, dataset, min(batch_size, BATCH_SIZE))
    except Exception as error:
        log.debug("not checked whether batches are random", extra={"split": split, "why": type(error).__name__})
        return None


def _check_rows(task: Task, split: str, dataset: Dataset[Any], batch_size: int) -> CheckResult | None:
    """Load a few batches again and again, because an augmentation may happen only now and then."""
    collate = collate_for(task, split, dataset)
    batches = [batch for rows in spread_rows(dataset, ROWS) for batch in _full_batches(rows, batch_size)]
    # Each batch comes twice in a row, so that there is a comparison even if time is short.
    turns = cycle(number for number in range(len(batches)) for _ in range(2))

    first_digests: dict[int, bytes] = {}
    for number, _ in zip(turns, _repeats(), strict=False):
        examples = _read_examples(dataset, batches[number])
        digest = _batch_digest(examples, collate)
        if first_digests.setdefault(number, digest) == digest:
            continue
        if collate is not None and _is_random(collate, examples):
            return _random_collate(task, split)
        return _random_examples(split)
    return None


def _check_stream(task: Task, split: str, stream: Stream, batch_size: int) -> CheckResult | None:
    """Check `collate`, and the stream's first examples. A stream may shuffle, which does not change its metrics."""
    collate = collate_for(task, split, stream)
    examples = _read_stream(stream, STREAM_ROWS)
    if collate is not None and _is_random(collate, examples[:batch_size]):
        return _random_collate(task, split)

    inputs, targets = _pair_digests(examples)
    inputs_again, targets_again = _pair_digests(_read_stream(stream, len(examples)))
    has_same_order = targets == targets_again and len(set(targets)) > 1
    if has_same_order and sorted(inputs) != sorted(inputs_again):
        return _random_examples(split)
    return None


def _is_random(collate: Collate, examples: list[Any]) -> bool:
    first_digest = _batch_digest(examples, collate)
    return any(_batch_digest(examples, collate) != first_digest for _ in _repeats(3 * REPEATS))


def _repeats(count: int = REPEATS) -> Iterator[int]:
    """Count up to `count`, or until the time is over; at least to two."""
    deadline = monotonic() + TIME_LIMIT_S
    for number in range(count):
        if number >= 2 and monotonic() > deadline:
            return
        yield number


def _full_batches(rows: Tensor, batch_size: int) -> list[list[int]]:
    """Divide rows into batches, without a smaller last one unless it is the only one."""
    count = max(1, len(rows) // batch_size)
    return [batch.tolist() for batch in islice(torch.split(rows, batch_size), count)]


def _read_examples(dataset: Any, rows: list[int]) -> list[Any]:
    if hasattr(dataset, "__getitems__"):  # as in torch's loader
        return list(dataset.__getitems__(rows))
    return [dataset[row] for row in rows]


def _read_stream(stream: Stream, count: int) -> list[Any]:
    stream.rewind()
    return [_copy_of(stream[row]) for row in _repeats(min(count, len(stream)))]


def _pair_digests(examples: list[Any]) -> tuple[list[bytes], list[bytes]]:
    """Return the hashes of the examples' inputs, and those of their targets."""
    pairs = [as_pair(example) for example in rows_in(examples)]
    return [digest_of(inputs) for inputs, _ in pairs], [digest_of(target) for _, target in pairs]


def _batch_digest(examples: list[Any], collate: Collate | None) -> bytes:
    return digest_of(collate(_copy_of(examples)) if collate else examples)


def _copy_of(examples: Any) -> Any:
    """Copy examples, because `collate` may change them in place, and they may be views of the stored data."""
    return map_leaves(examples, lambda leaf: leaf.copy() if isinstance(leaf, np.ndarray) else clone_tensors(leaf))


def _random_collate(task: Task, split: str) -> CheckResult:
    problem = f"the task's collate makes random {split} batches, so the metrics are not those of the {split} data"
    remedy = 'augment only if split == "train", or else with a fixed seed'
    if not collates_by_split(task):
        remedy = f"define collate(items, split), and {remedy}"
    return yellow(f"data {split}", problem, remedy)


def _random_examples(split: str) -> CheckResult:
    problem = f'the examples of the task\'s data("{split}") differ each time they are read, and so do the metrics'
    return yellow(f"data {split}", problem, 'use random transforms only in data("train")')
