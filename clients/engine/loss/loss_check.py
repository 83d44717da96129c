"""Checks whether a task's loss is a sum over the batch, and whether it can be computed from parts of the batch.

The probes call the loss with repeated, mismatched and altered rows, always on the CPU. On a GPU they would need more
memory than a training step, and a value out of range would leave the device unusable instead of raising an exception.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError

from ..data.sources import spread_rows
from ..devices import move, widened_on_cpu
from ..loaded_task import LoadedTask
from ..model.interface import Model
from ..model.side_effects import restoring_attributes
from ..parallel.mesh import Mesh
from ..training.optimizer_step import Precision, autocast
from ..trees import change_tensors, leaves_of, tensors_of, with_leaves
from .criterion import recognize_torch_loss
from .objective import Objective
from .on_cpu import OnCpu
from .weight_reads import WeightReads
from .whole_batch import Pair

log = logging.getLogger(__name__)

PROBE_EXAMPLES = 8  # number of examples for the test
PROBE_BYTES = 64 << 20  # of outputs and targets; beyond that, two examples are enough
RowSelector = Callable[[Tensor], Pair]  # selects rows of output and target, possibly repeated


def check_loss(
    model: Model, task: LoadedTask, dataset: Dataset[Any], mesh: Mesh, *, at_once: int, precision: Precision
) -> None:
    """Try the task's loss on a few examples, to find mistakes and to see if batches can be divided. All ranks call it.

    `dataset` may combine several data sets (`Sets`). Then a few examples of each are tried separately.

    A task may define `count(target)`, the loss's denominator, such as the number of tokens. If it has both that and a
    `criterion` (a batch's mean), the objective is `undecided`: only a trial shows whether mean * count adds up over
    the parts of a batch. If it does not, this sets the objective's `needs_whole_batch`.

    Warnings about possible errors are logged and stored in the objective's `advice`.

    Args:
        at_once: The most examples in a forward pass.
        precision: The precision of the forward passes.

    Raises:
        OperatorError: The task's `loss` is a mean, the loss compares each output with every target, or it reads the
            weights of a split model.
    """
    objective = task.objective
    on_gpu = mesh.ranks.device.type != "cpu"
    adds_up = True
    model.train(False)
    for rows in spread_rows(dataset, PROBE_EXAMPLES):
        pair, size = _sample_outputs(model, task, dataset, rows.split(at_once), mesh, precision)
        if pair is None:  # the outputs are on another rank
            continue

        output, target = pair
        select_rows = _row_selector(output, target, size)
        # What the loss caches in these calls would be on the wrong device afterwards.
        with torch.no_grad(), restoring_attributes(_owners_of_loss(objective) if on_gpu else []):
            _refuse_broadcast(objective, output, target)
            # The task has a `loss`, which must be a sum, instead of a `criterion`, which is a mean.
            if objective.criterion is None:
                _refuse_mean(objective, select_rows, size)
                _warn_about_count(objective, target, size)
            if precision != "fp32":
                _warn_about_probabilities(objective, precision)
            adds_up = adds_up and _adds_up(objective, select_rows, size)

    if objective.reads_weights and mesh.splits_model:
        raise OperatorError(
            "the task's loss reads the model's weights, which parallel.shard, tensor and pipeline divide among "
            "processes: compute that part in the model's forward(), or leave these settings at 1"
        )

    if objective.undecided:
        objective.needs_whole_batch = mesh.ranks.minimum(float(adds_up)) == 0  # on any rank, it does not add up
    elif objective.criterion is None and not adds_up:
        objective.advice = (
            "the loss of a batch is not the sum of the losses of its parts, so micro-batches and processes change the "
            "result: use the mean of a batch as `criterion` instead of `loss`"
        )
    if objective.advice:
        log.warning(objective.advice)


@torch.no_grad()
def _sample_outputs(
    model: Model,
    task: LoadedTask,
    dataset: Dataset[Any],
    pieces: Sequence[Tensor],
    mesh: Mesh,
    precision: Precision,
) -> tuple[Pair | None, int]:
    """Run the model on these pieces, and return the output and target of as many as can be joined, on the CPU.

    Returns:
        The pair, which is None on a rank without the model's last layers, and the number of its examples.
    """
    device = mesh.ranks.device
    sample: Pair | None = None
    size = 0
    for rows, (inputs, target) in zip(pieces, task.batches(dataset, iter(pieces)), strict=True):
        # A pipeline needs one micro-batch per stage, so the input is repeated. All ranks must run all pieces.
        outputs = model.outputs([inputs] * mesh.size("pipeline"), precision)
        if outputs is None:
            continue

        if sample is None:
            model.train()  # a loss may add a penalty only in training
            with autocast(precision, device):
                _try_as_in_training(task.objective, model, outputs[0], move(target, device))
            model.train(False)
            sample = widened_on_cpu((outputs[0], target))
            size = len(rows)
        elif size < 2 or sum(tensor.nbytes for tensor in tensors_of(sample)) < PROBE_BYTES:
            joined = _append_rows(sample, size, widened_on_cpu((outputs[0], target)), len(rows))
            if joined is not None:
                sample = joined
                size += len(rows)
        del outputs  # before the next piece needs their memory
    return sample, size


def _try_as_in_training(objective: Objective, model: Model, output: Any, target: Any) -> None:
    """Call the loss once on the model's device, where it may create constants, and set `reads_weights`.

    Raises:
        OperatorError: The loss is not a scalar.
    """
    weight_reads = WeightReads(model.module.parameters(), output)
    try:
        with weight_reads:
            objective.loss(output, target, denominator=1)  # with a denominator of 0, a criterion is not called
    except OperatorError:
        raise
    except Exception as error:  # training reports it if it matters
        log.debug("the loss failed in a trial", extra={"why": str(error)})
    objective.reads_weights |= weight_reads.found


def _owners_of_loss(objective: Objective) -> list[Any]:
    """Return the objects in whose attributes the loss may keep something: the task, and the loss with its modules."""
    function = objective.total if objective.criterion is None else objective.criterion
    return [objective.task, *(function.modules() if isinstance(function, nn.Module) else [function])]


def _append_rows(sample: Pair, size: int, piece: Pair, piece_size: int) -> Pair | None:
    """Return the sample with a piece's examples added, or None if their structures or shapes differ.

    Values that do not belong to examples, such as a model's own loss, remain those of the sample.
    """
    leaves = leaves_of(sample)
    piece_leaves = leaves_of(piece)
    if len(leaves) != len(piece_leaves):
        return None

    for index, (leaf, piece_leaf) in enumerate(zip(leaves, piece_leaves, strict=True)):
        if _has_rows(leaf, size) and _has_rows(piece_leaf, piece_size):
            if leaf.shape[1:] != piece_leaf.shape[1:]:
                return None
            leaves[index] = torch.cat([leaf, piece_leaf])
        elif isinstance(leaf, Tensor) and leaf.shape != getattr(piece_leaf, "shape", None):
            return None
    return with_leaves(sample, leaves)


def _has_rows(leaf: Any, size: int) -> bool:
    """Return whether it is a tensor with one row for each of `size` examples."""
    return isinstance(leaf, Tensor) and leaf.ndim > 0 and len(leaf) == size


def _row_selector(output: Any, target: Any, size: int) -> RowSelector | None:
    """Return a function that selects the same rows of output and target.

    Return None unless all tensors of the target, and at least one of the output, have `size` rows: one per example.
    """
    targets = tensors_of(target)
    if not targets or not all(_has_rows(tensor, size) for tensor in targets):
        return None
    if not any(_has_rows(tensor, size) for tensor in tensors_of(output)):
        return None

    def select_rows(rows: Tensor) -> Pair:
        # Some tensors do not belong to examples, such as weights in a model's output.
        return change_tensors((output, target), lambda tensor: tensor[rows] if _has_rows(tensor, size) else tensor)

    return select_rows


def _probe_loss(objective: Objective, select_rows: RowSelector, rows: Tensor) -> float:
    """Return the loss of these rows, or NaN if the task's loss fails for them."""
    if objective.on_probe:
        objective.on_probe()
    try:
        output, target = select_rows(rows)
        with OnCpu() if torch.cuda.is_initialized() else nullcontext():
            return float(objective.loss(output, target))
    except Exception:  # it does not support a part of a batch
        return math.nan


def _refuse_broadcast(objective: Objective, output: Any, target: Any) -> None:
    """Raise OperatorError for a loss over all pairs of outputs and targets, which shapes like [8, 1] and [8] cause.

    A criterion may intentionally compare examples of a batch, so it is only refused if the shapes explain it.
    """
    if not (isinstance(output, Tensor) and isinstance(target, Tensor) and output.ndim and target.ndim):
        return
    size = min(len(target), 4)
    if size < 2 or len(output) != len(target):
        return
    if objective.criterion is not None and not _broadcast_grows(output, target):
        return
    outputs, targets = _distinct_rows(output, target, size)

    def loss_of(output_rows: slice, target_rows: slice) -> float:
        return _probe_loss(objective, lambda _: (outputs[output_rows], targets[target_rows]), torch.arange(0))

    # A correct loss of a batch is the sum over matching pairs; a broadcast one is the sum over all pairs.
    batch_loss = loss_of(slice(size), slice(size))
    rows = [slice(i, i + 1) for i in range(size)]
    pair_losses: list[list[float]] = []
    for output_row in rows:
        pair_losses.append([loss_of(output_row, target_row) for target_row in rows])
    all_pairs = sum(map(sum, pair_losses))
    matching_pairs = sum(pair_losses[i][i] for i in range(size))
    if objective.criterion is not None and objective.known_loss is None:
        all_pairs /= size  # a mean over all pairs, times the number of examples; torch's own losses are summed

    is_sum_of_all_pairs = math.isclose(batch_loss, all_pairs, rel_tol=1e-3)
    if is_sum_of_all_pairs and not math.isclose(all_pairs, matching_pairs, rel_tol=1e-2):
        raise OperatorError(
            f"the loss compares each output with every target, as it does for the shapes [8, 1] and [8]. The model's "
            f"output is {[*output.shape]}, the target {[*target.shape]}: give both the same shape, for example with "
            "squeeze(1)"
        )


def _distinct_rows(output: Tensor, target: Tensor, size: int) -> tuple[Tensor, Tensor]:
    """Pick `size` rows, and alter them so that their outputs and their targets differ from each other.

    A new model's outputs are similar, and all rows may have one class. Values in [0, 1] stay in that range.
    """
    by_target = target.reshape(len(target), -1)[:, 0].argsort()
    rows = by_target[torch.linspace(0, len(by_target) - 1, size).long()]
    output = output[rows]
    target = target[rows].clone()

    if bool((target == target[0]).all()) and _within_unit(target):
        target[1::2] = 1 - target[1::2]

    if output.is_floating_point():
        ramp = torch.linspace(0.2, 1, size, dtype=output.dtype)
        ramp = ramp.view(-1, *[1] * (output.ndim - 1))
        output = output * ramp if _within_unit(output) else output + ramp
    return output, target


def _within_unit(values: Tensor) -> bool:
    """Return whether these values could be probabilities, or classes 0 and 1."""
    return values.dtype != torch.bool and bool(((values >= 0) & (values <= 1)).all())


def _broadcast_grows(output: Tensor, target: Tensor) -> bool:
    """Return whether an operation on both creates more elements than either has."""
    try:
        shape = torch.broadcast_shapes(output.shape, target.shape)
    except RuntimeError:
        return False
    return math.prod(shape) > max(output.numel(), target.numel())


def _refuse_mean(objective: Objective, select_rows: RowSelector | None, size: int) -> None:
    """Raise OperatorError for a loss that does not grow with the batch.

    Repeating the examples twice and four times doubles a sum each time, plus a constant. A mean stays the same, or
    grows by a constant each time if it compares examples with each other.
    """
    if select_rows is None:
        return

    once, twice, four_times = (
        _probe_loss(objective, select_rows, torch.arange(size).repeat(times)) for times in (1, 2, 4)
    )
    if not all(map(math.isfinite, (once, twice, four_times))) or abs(once) < 1e-9:
        return

    grows_like_a_mean = abs(four_times - twice) <= 1.5 * abs(twice - once) + 1e-4 * abs(once)
    if grows_like_a_mean:
        raise OperatorError(
            f"the task's loss looks like a mean: {once:.4g} for {size} examples, {twice:.4g} for the same examples "
            "twice. Call it `criterion` instead of `loss` and leave it as it is, or make it the sum over the batch: "
            'reduction="sum"'
        )


def _warn_about_count(objective: Objective, target: Any, size: int) -> None:
    """Warn about a sum over pixels, tokens or weights that is divided by the number of examples."""
    torch_loss = recognize_torch_loss(objective.total) if objective.counts_examples() else None
    if torch_loss is None or torch_loss.reduction != "sum" or not isinstance(target, Tensor):
        return
    if (count := torch_loss.count(target)) > size:
        objective.advice = (
            f"the loss sums over {count:g} values for {size} examples, which makes steps as many times longer: use the "
            "mean as `criterion` instead of `loss`, or add count(target)"
        )


def _warn_about_probabilities(objective: Objective, precision: Precision) -> None:
    """Warn about nn.BCELoss in half precision, where a confident sigmoid rounds to 1 and loses its gradient."""
    torch_loss = objective.torch_loss()
    if torch_loss is not None and torch_loss.function is F.binary_cross_entropy and not objective.advice:
        objective.advice = (
            f"{precision} rounds probabilities near 1 to 1, so nn.BCELoss can't correct confident mistakes: remove the "
            'sigmoid and use nn.BCEWithLogitsLoss, or set train.precision = "fp32"'
        )


def _adds_up(objective: Objective, select_rows: RowSelector | None, size: int) -> bool:
    """Return whether the loss is the sum over two parts of the examples, cut at several places; True without a cut."""
    if select_rows is None or size < 2:
        return True

    batch_loss = _probe_loss(objective, select_rows, torch.arange(size))
    for first_size in sorted({size // 2, max(1, size // 4), size - size // 3}):
        part_losses = [
            _probe_loss(objective, select_rows, part)
            for part in torch.arange(size).split([first_size, size - first_size])
        ]
        scale = max(map(abs, (batch_loss, *part_losses)))
        if math.isfinite(scale) and abs(sum(part_losses) - batch_loss) > 1e-3 * scale:
            return False
    return True
