"""Evaluates the model on all test data of a site, with all ranks."""

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError
from murmur.protocol.metrics import Totals

from ..checks.checklist import run_checks
from ..checks.metrics_check import checked_pairs
from ..compute.devices import CPU, move, widened_on_cpu
from ..compute.precision import Precision, autocast, resolve_precision
from ..compute.ranks import out_of_memory
from ..compute.trees import change_tensors, leaves_of, select_rows, with_leaves
from ..compute.undo import untraced
from ..data.batches import RankStep
from ..data.sources import batches_in_order, example_count
from ..loss.objective import Objective, examples_of
from ..loss.on_cpu import OnCpu
from ..parallel.gather import gather
from ..parallel.mesh import Mesh
from ..parallel.whole_batch import Pair
from ..session import Session
from ..task.job import Job
from ..task.script_members import scores_of
from ..task.task import optional
from .joined_examples import Examples, concatenate, has_example_rows, join_examples
from .progress_watch import Watch

log = logging.getLogger(__name__)

KEPT_BYTES = 16 << 20  # outputs and targets over which a criterion that needs whole batches is computed at once


def evaluation_batches(job: Job, dataset: Dataset[Any] | None, mesh: Mesh) -> int:
    """Return the number of batches that `evaluate` needs for this data set."""
    if dataset is None:
        return 0
    return sum(1 for _ in batches_in_order(dataset, _batch_size(job, mesh)))


def evaluate(
    session: Session, job: Job, dataset: Dataset[Any], watch: Watch, precision: Precision | None = None
) -> Totals:
    """Evaluate the session's model on a whole data set. All ranks call it.

    The model, the criterion and all random generators are the same afterwards, so that test data can't affect training.

    Args:
        precision: Overrides the job's precision. Values that overflow in fp16 are computed again in fp32.

    Returns:
        The sum and count of `loss`, and of the task's metrics that the job requests.
    """
    run_checks(session, job, measured=dataset)
    first_step = watch.step
    try:
        with torch.no_grad(), untraced(session.state(evaluation=True)):
            totals = _compute_totals(session, job, dataset, watch, precision)
    except RuntimeError as error:
        if not needs_gradients(error) or session.mesh.splits_model:
            raise
        watch.skip(first_step)  # sets the progress back
        with torch.enable_grad(), untraced(session.state(evaluation=True)):
            totals = _compute_totals(session, job, dataset, watch, precision)

    if session.mesh.splits_model and job.kind == "train":
        session.model.load(job)  # only a whole model has been restored
    return totals


def needs_gradients(error: RuntimeError) -> bool:
    """Return whether a model or a loss failed under `no_grad` because it differentiates, as a force field does."""
    return "does not require grad" in str(error)


def _compute_totals(
    session: Session, job: Job, dataset: Dataset[Any], watch: Watch, precision: Precision | None
) -> Totals:
    """Run the model over the data set, and add up the loss and the requested metrics over all batches and ranks.

    Metrics that need all examples together are collected in `AllExamples` and computed at the end. Metrics with a
    count of zero are left out. If a total overflows in fp16, the evaluation starts over in fp32.
    """
    ranks = session.ranks
    mesh = session.mesh
    objective = session.objective
    names = ["loss", *(name for name in dict.fromkeys(job.metrics) if name != "loss")]
    task_metrics = optional(session.task, "metrics") if len(names) > 1 else None
    sums = {name: torch.zeros((), dtype=torch.float64, device=ranks.device) for name in names}
    counts = dict.fromkeys(names, 0.0)

    # The loader and the loop below go through the same micro-batches in the same order.
    batch_size = _batch_size(job, mesh)
    largest_batch = min(batch_size, example_count(dataset))
    rank_step = partial(_rank_step, session, largest_batch)
    micro_batch_rows = (
        rows for batch in batches_in_order(dataset, batch_size) for rows in rank_step(batch).micro_batch_rows
    )
    loader = session.loaded.batches(dataset, micro_batch_rows, ragged=not mesh.splits_model)

    precision = precision or resolve_precision(job.train.precision, ranks.device)
    first_step = watch.step
    session.eval()
    all_examples = AllExamples(session, names)

    for step in map(rank_step, batches_in_order(dataset, batch_size)):
        # Raises Cancelled on all ranks if the job should stop.
        watch.before_batch()
        step_loss = torch.zeros_like(sums["loss"])
        batches = [next(loader) for _ in step.micro_batch_rows]
        if batches and not mesh.splits_model:
            # The rank has one micro-batch, loaded as a list: of one batch, or one per example if their shapes differ.
            batches = batches[0]
            if len(batches) > 1:
                step = replace(step, micro_batch_rows=step.micro_batch_rows[0].split(1))

        denominators = loss_denominators(session, batches, step)
        # A rank without the model's last layers gets no outputs.
        outputs = session.model.outputs([inputs for inputs, _ in batches], precision) or ()
        for output, (_, target), rows, real_examples, count in zip(
            outputs, batches, step.micro_batch_rows, step.real_examples, denominators, strict=False
        ):
            if not real_examples:
                continue

            target = move(_without_filler(target, rows, real_examples), ranks.device)
            with autocast(precision, ranks.device):
                output = _without_filler(output, rows, real_examples)
                loss = objective.loss(output, target, count).detach()
                if torch.is_grad_enabled():
                    output = change_tensors(output, Tensor.detach)
                measured = checked_pairs(task_metrics(output, target)) if task_metrics else {}
            step_loss += loss

            # Of the ranks that share one model, only one reports totals, so that each example counts once.
            if mesh.reports_totals:
                all_examples.add((output, target), rows[:real_examples], loss, count)
            if not objective.needs_whole_batch:
                measured["loss"] = loss, count
            for name, (metric_sum, metric_count) in measured.items():
                if name in sums and mesh.reports_totals:
                    sums[name] += metric_sum
                    counts[name] += float(metric_count)
        watch.after_batch(mesh.sum_along(step_loss, "pipeline"), sum(denominators), step.examples)

    for name, (metric_sum, metric_count) in all_examples.totals().items():
        if name in sums and not counts[name]:
            sums[name] += metric_sum
            counts[name] += metric_count

    sums_and_counts = ranks.sum([float(sums[name]) for name in names] + [counts[name] for name in names])
    if precision == "fp16" and not all(map(math.isfinite, sums_and_counts)):
        watch.skip(first_step)  # sets the progress back
        return _compute_totals(session, job, dataset, watch, "fp32")

    site_sums = sums_and_counts[: len(names)]
    site_counts = sums_and_counts[len(names) :]
    return {name: (total, count) for name, total, count in zip(names, site_sums, site_counts, strict=True) if count > 0}


def loss_denominators(session: Session, batches: list[tuple[Any, Any]], step: RankStep) -> list[float]:
    """Return the loss's denominator for each of this rank's micro-batches, without examples that only fill it."""
    return [
        session.objective.count(_without_filler(target, rows, real_examples), real_examples) if real_examples else 0
        for (_, target), rows, real_examples in zip(batches, step.micro_batch_rows, step.real_examples, strict=True)
    ]


def _without_filler(batch: Any, rows: Tensor, real_examples: int) -> Any:
    """Return the first `real_examples` rows of an output or target; the other `rows` only fill it up."""
    return batch if real_examples == len(rows) else select_rows(batch, slice(real_examples))


def _batch_size(job: Job, mesh: Mesh) -> int:
    return job.train.micro_batch_size * mesh.replicas


def _rank_step(session: Session, largest_batch: int, batch: Tensor) -> RankStep:
    """Return this rank's part of a batch of row numbers."""
    seats = session.mesh.replica_ranks
    if (alike := session.equal_split(0)) is not None:
        return alike.cut(batch, seats.rank, seats.world, largest_batch)

    rank_rows = batch[seats.rank :: seats.world]
    micro_batch_rows = (rank_rows,) if len(rank_rows) else ()
    return RankStep(len(batch), micro_batch_rows, stand_in=False)


class AllExamples:
    """Outputs and targets of the test data on the CPU, for metrics that can't be added over batches.

    Only `scores` needs all of them. A criterion that needs whole batches gets as many as can be joined and KEPT_BYTES
    allows.
    """

    def __init__(self, session: Session, names: Sequence[str]) -> None:
        """Start an empty collection. `names` are the requested metrics, of which the first is `loss`."""
        self._session = session
        self._objective = session.objective
        self._scores = scores_of(session.task, names) if len(names) > 1 else None
        self._for_scores: list[Examples] = []
        self._for_loss: list[Examples] = []
        self._shapes: list[torch.Size] = []  # of one example's tensors in `_for_loss`
        self._bytes = 0  # held in `_for_loss`
        self._loss = 0.0
        self._count = 0.0

    def add(self, pair: Pair, rows: Tensor, loss: Tensor, count: float) -> None:
        """Keep a micro-batch, if the task's `scores` or its criterion need all examples together.

        Args:
            pair: The model's output and the target.
            rows: The row numbers of these examples in the data set.
            loss: The loss summed over this micro-batch. It is only used if the pair can't be joined with others.
            count: The denominator of that loss.
        """
        if not (self._scores or self._objective.needs_whole_batch):
            return

        leaves = [leaf for leaf in leaves_of(pair) if leaf is not None and not isinstance(leaf, str)]
        pair = widened_on_cpu(pair)
        if self._scores:
            self._for_scores.append((change_tensors(pair, torch.atleast_1d), rows))
        if not self._objective.needs_whole_batch:
            return

        has_rows = all(isinstance(leaf, Tensor) for leaf in leaves) and has_example_rows(pair, len(rows))
        if not has_rows or torch.is_grad_enabled():  # a model's own loss, or one that needs the autograd graph
            self._loss += float(loss)
            self._count += count
            return

        # Finish the collected examples if the new ones can't be joined with them, or to free memory. With `scores`,
        # all examples stay in memory anyway.
        shapes = [leaf.shape[1:] for leaf in leaves]
        should_free_memory = self._bytes > KEPT_BYTES and not self._scores
        if self._for_loss and (shapes != self._shapes or should_free_memory):
            for joined, _ in join_examples(self._for_loss):
                self._add_loss(joined)
            self._for_loss = []
            self._bytes = 0

        self._for_loss.append((pair, rows))
        self._shapes = shapes
        self._bytes += sum(leaf.nbytes for leaf in leaves)

    def totals(self) -> Totals:
        """Return this rank's part of the sums and counts. All ranks call it."""
        if self._objective.needs_whole_batch:
            self._add_remaining_losses()

        totals = Totals()
        if self._scores:
            rank_part = concatenate(self._for_scores) if self._for_scores else None
            if parts := self._gather_on_first_rank(rank_part):
                pair, _ = concatenate(parts)
                totals = compute_scores(self._scores, pair)

        if self._objective.needs_whole_batch:
            totals["loss"] = self._loss, self._count
        return totals

    def _add_loss(self, pair: Pair) -> None:
        loss, count = _whole_batch_loss(self._objective, pair, self._session.ranks.device)
        self._loss += loss
        self._count += count

    def _add_remaining_losses(self) -> None:
        """Add the loss of the examples that all ranks still hold, computed over all of them if they can be joined."""
        parts = join_examples(self._for_loss)
        rank_part = parts.pop() if len(parts) == 1 else None
        parts += join_examples(self._gather_on_first_rank(rank_part))
        for pair, _ in parts:
            self._add_loss(pair)

    def _gather_on_first_rank(self, part: Examples | None) -> list[Examples]:
        """Return the parts of all ranks on the first rank that has one, and nothing on the others."""
        rank_pair, rank_rows = part or (None, None)
        message = [leaves_of(rank_pair), rank_rows] if part else []
        ranks = self._session.ranks
        first_rank = int(ranks.minimum(ranks.rank if part else ranks.world - 1))
        by_rank = [values for values in gather(message, ranks, only_on=first_rank) if values]

        # Only the leaves were sent. They get the model's own classes again from this rank's part.
        return [(with_leaves(rank_pair, leaves), rows) for leaves, rows in by_rank]


def compute_scores(scores: Callable[..., Any], pair: Pair) -> Totals:
    """Return the task's `scores` for all test data as sums and counts.

    A score that is a plain number is weighted by the number of examples. Undefined scores, such as the AUC of a
    single class, are left out with a warning. `pair` is the model's output and the target.
    """
    scores_by_name: Any = scores(*pair)
    if not isinstance(scores_by_name, Mapping):
        raise OperatorError("the task's scores must be a dict: {name: number} or {name: (sum, count)}")

    examples = examples_of(pair[1])
    totals = Totals()
    for name, score in scores_by_name.items():
        if isinstance(score, (tuple, list)):
            total, count = score
        else:
            total = float(score) * examples
            count = examples

        if math.isnan(total):
            log.warning(f"the score {name!r} is undefined (NaN) at this site, which is left out of its mean")
        else:
            totals[str(name)] = float(total), float(count)
    return totals


def whole_data_totals(
    objective: Objective, scores: Callable[..., Any] | None, pair: Pair, device: torch.device
) -> Totals:
    """Return the task's `scores` for all test data, and the loss if it depends on all examples together.

    `pair` is on the CPU, and `device` is where the model computes.
    """
    totals = compute_scores(scores, pair) if scores is not None else {}
    if objective.needs_whole_batch:
        totals["loss"] = _whole_batch_loss(objective, pair, device)
    return totals


def _whole_batch_loss(objective: Objective, pair: Pair, device: torch.device) -> tuple[float, float]:
    """Return the loss and its denominator for outputs and targets that were kept on the CPU.

    The criterion runs on the model's device, as in training, unless there are too many examples for its memory.
    """
    output, target = pair
    count = objective.count(target, examples_of(target))
    try:
        return float(objective.loss(move(output, device), move(target, device), count)), count
    except RuntimeError as error:
        if device == CPU or not out_of_memory(error):
            raise

    with OnCpu():
        return float(objective.loss(output, target, count)), count
