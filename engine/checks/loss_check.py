"""Checks whether a task's loss is a sum over the batch, and whether it can be computed from parts of the batch.

The probes call the loss with repeated, mismatched and altered rows, always on the CPU. On a GPU they would need more
memory than a training step, and a value out of range would leave the device unusable instead of raising an exception.
"""

import logging
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from murmur.protocol.errors import OperatorError

from ..compute.devices import move, widened_on_cpu
from ..compute.precision import Precision, autocast
from ..compute.randomness import seeded
from ..compute.skipping import skipped_if_failing
from ..compute.snapshot import Snapshot
from ..compute.trees import change_tensors, leaves_of, tensors_of, with_leaves
from ..compute.undo import untraced
from ..data.sources import spread_rows
from ..loss.objective import Objective
from ..loss.on_cpu import OnCpu
from ..loss.weight_reads import WEIGHTS_ARE_SPLIT, WeightReads, parameters_behind
from ..parallel.whole_batch import Pair
from ..task.check_result import CheckResult, yellow
from ..task.task import report_progress
from .task_trial import TaskTrial

log = logging.getLogger(__name__)

PROBE_EXAMPLES = 8  # number of examples for the test
PROBE_BYTES = 64 << 20  # of outputs and targets; beyond that, two examples are enough
RowSelector = Callable[[Tensor], Pair]  # selects rows of output and target, possibly repeated
Probe = Callable[[Pair], float]  # returns the loss of an output and a target, or NaN
ADDS_UP = "the loss can be computed from parts of a batch"


class _Sample(NamedTuple):
    """The output and the target of `size` examples, on the CPU."""

    pair: Pair
    size: int

    @property
    def is_enough(self) -> bool:
        return self.size >= 2 and sum(tensor.nbytes for tensor in tensors_of(self.pair)) >= PROBE_BYTES


def check_loss(trial: TaskTrial) -> Iterator[CheckResult]:
    """Try the task's loss on a few examples, to find mistakes and to see if batches can be divided. All ranks call it.

    If the task has several data sets, a few examples of each are tried separately.

    A task may define `count(target)`, the loss's denominator, such as the number of tokens. If it has both that and a
    `criterion`, only this trial shows whether mean * count adds up over the parts of a batch. If it does not, or can't
    be tried, the objective needs whole batches.

    Raises:
        OperatorError: The task's `loss` is a mean, the loss compares each output with every target, or it reads the
            weights of a split model.
    """
    objective = trial.objective
    mesh = trial.session.mesh
    findings: list[CheckResult] = []
    adds_up = True

    few_rows_by_set = spread_rows(trial.dataset, PROBE_EXAMPLES)
    real_batch_by_set = spread_rows(trial.dataset, trial.examples_per_pass)
    for few_rows, real_batch in zip(few_rows_by_set, real_batch_by_set, strict=True):
        sample: _Sample | None = None
        skipped: list[CheckResult] = []
        # Some models and `collate` functions only take batches of the size that training gives them.
        for micro_batches in (few_rows.split(trial.examples_per_pass), [real_batch]):
            skipped.clear()
            # The ranks of a split model wait for each other, so none of them can skip a pass.
            skipping = nullcontext() if mesh.splits_model else skipped_if_failing("loss", ADDS_UP, skipped.append)
            with skipping, untraced(trial.session.loaded.state()):
                sample = _sample_outputs(trial, micro_batches, findings.append)
                break

        findings += skipped
        if skipped:
            adds_up = adds_up and not objective.has_counted_mean
        elif sample is not None:  # otherwise the outputs are on another rank
            adds_up = _probe(trial, sample) and adds_up
            findings += _check_probabilities(objective, trial.precision)

    if objective.traits.reads_weights and mesh.splits_model:
        raise OperatorError(WEIGHTS_ARE_SPLIT)

    # Several data sets may have the same problem, each with its own numbers.
    yield from {finding.todo: finding for finding in findings}.values()
    if objective.has_counted_mean or objective.criterion is None:
        trial.learn(adds_up=mesh.ranks.minimum(float(adds_up)) > 0)


def _probe(trial: TaskTrial, sample: _Sample) -> bool:
    """Refuse a mistaken loss, and return whether it is the sum of the losses of a batch's parts."""
    objective = trial.objective
    output, target = sample.pair
    select_rows = row_selector(output, target, sample.size)
    before = Snapshot(objective.mutable_parts())
    keeps_state = False

    def loss_of(pair: Pair) -> float:
        """Return the loss, or NaN if it fails. Each call starts with the same state and random numbers."""
        nonlocal keeps_state
        report_progress()
        same_numbers = nullcontext() if objective.is_stateless else seeded(seed=0, device=trial.device)
        with torch.no_grad(), untraced(before), same_numbers:
            loss = _loss_on_cpu(objective, pair)
            keeps_state = keeps_state or (objective.has_counted_mean and bool(before.changed()))
        return loss

    _refuse_broadcast(objective, loss_of, output, target)
    if objective.criterion is None:  # a `loss` must be a sum
        _refuse_mean(loss_of, select_rows, sample.size)
    return _adds_up(loss_of, select_rows, sample.size) and not keeps_state


def _sample_outputs(
    trial: TaskTrial, micro_batches: Sequence[Tensor], report: Callable[[CheckResult], None]
) -> _Sample | None:
    """Run the model on these tensors of row numbers, and return the output and target of as many as can be joined.

    A whole model runs as in training, with gradients, unless these are test examples. The result is None on a rank
    without the model's last layers.
    """
    session = trial.session
    model = session.model
    as_in_training = not session.mesh.splits_model and trial.training_data is not None
    batches = session.loaded.batches(trial.dataset, iter(micro_batches))

    sample: _Sample | None = None
    for rows, (inputs, target) in zip(micro_batches, batches, strict=True):
        model.train(as_in_training)
        with torch.set_grad_enabled(as_in_training):
            # A pipeline needs one micro-batch per stage, so the input is repeated. All ranks must run all passes.
            outputs = model.outputs([inputs] * session.mesh.size("pipeline"), trial.precision)
            if outputs is None:
                continue
            if sample is None:
                model.train()  # a loss may add a penalty only in training
                with autocast(trial.precision, trial.device):
                    _try_as_in_training(trial, outputs[0], move(target, trial.device), report)

        if sample is None:
            sample = _Sample(_kept(outputs[0], target), len(rows))
        elif not sample.is_enough:
            joined = _append_rows(sample.pair, sample.size, _kept(outputs[0], target), len(rows))
            if joined is not None:
                sample = _Sample(joined, sample.size + len(rows))
        del outputs  # before the next pass needs their memory
        if sample.is_enough and not session.mesh.splits_model:
            break
    return sample


@torch.no_grad()
def _kept(output: Any, target: Any) -> Pair:
    """Return output and target on the CPU, without their autograd graph."""
    return change_tensors(widened_on_cpu((output, target)), Tensor.detach)


def _try_as_in_training(trial: TaskTrial, output: Any, target: Any, report: Callable[[CheckResult], None]) -> None:
    """Call the loss once on the model's device, see if it reads weights, and warn of parameters outside of the model.

    Raises:
        OperatorError: The loss is not a scalar.
    """
    module = trial.session.module
    weight_reads = WeightReads(module.parameters(), output)
    try:
        with weight_reads:
            # With a denominator of 0, a criterion is not called.
            loss = trial.objective.loss(output, target, denominator=1)
    except OperatorError:
        raise
    except Exception as error:  # training reports it if it matters
        log.debug("the loss failed in a trial", extra={"why": str(error)})
    else:
        if warning := _find_other_parameter(module, loss):
            report(warning)
    if weight_reads.found:
        trial.learn(reads_weights=True)


def _find_other_parameter(module: nn.Module, loss: Tensor) -> CheckResult | None:
    """Return a warning if the loss has gradients for a parameter that is not in the model, and so is never trained."""
    model_ids = {id(parameter) for parameter in module.parameters()}
    for parameter in parameters_behind(loss):
        if id(parameter) not in model_ids:
            problem = (
                f"the loss depends on a parameter of shape {[*parameter.shape]} that is not in the model, so it does "
                "not train"
            )
            return yellow("loss", problem, "create it in model(), or call requires_grad_(False) if it is a constant")
    return None


def _append_rows(sample: Pair, size: int, addition: Pair, added_size: int) -> Pair | None:
    """Return the sample with more examples added, or None if their structures or shapes differ.

    Values that do not belong to examples, such as a model's own loss, remain those of the sample.
    """
    leaves = leaves_of(sample)
    added_leaves = leaves_of(addition)
    if len(leaves) != len(added_leaves):
        return None

    for index, (leaf, added_leaf) in enumerate(zip(leaves, added_leaves, strict=True)):
        if _has_rows(leaf, size) and _has_rows(added_leaf, added_size):
            if leaf.shape[1:] != added_leaf.shape[1:]:
                return None
            leaves[index] = torch.cat([leaf, added_leaf])
        elif isinstance(leaf, Tensor) and leaf.shape != getattr(added_leaf, "shape", None):
            return None
    return with_leaves(sample, leaves)


def _has_rows(leaf: Any, size: int) -> bool:
    """Return whether it is a tensor with one row for each of `size` examples."""
    return isinstance(leaf, Tensor) and leaf.ndim > 0 and len(leaf) == size


def row_selector(output: Any, target: Any, size: int) -> RowSelector | None:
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


def _loss_on_cpu(objective: Objective, pair: Pair) -> float:
    """Return the loss of an output and a target, or NaN if the task's loss fails for them."""
    try:
        with OnCpu() if torch.cuda.is_initialized() else nullcontext():
            return float(objective.loss(*pair))
    except Exception:  # it does not support a part of a batch
        return math.nan


def _refuse_broadcast(objective: Objective, loss_of: Probe, output: Any, target: Any) -> None:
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

    # A correct loss of a batch is the sum over matching pairs; a broadcast one is the sum over all pairs.
    batch_loss = loss_of((outputs, targets))
    rows = [slice(i, i + 1) for i in range(size)]
    pair_losses: list[list[float]] = []
    for output_row in rows:
        pair_losses.append([loss_of((outputs[output_row], targets[target_row])) for target_row in rows])
    all_pairs = sum(map(sum, pair_losses))
    matching_pairs = sum(pair_losses[i][i] for i in range(size))
    if objective.criterion is not None and objective.known_loss is None:
        all_pairs /= size  # a mean over all pairs, times the number of examples; torch's own losses are summed

    is_sum_of_all_pairs = math.isclose(batch_loss, all_pairs, rel_tol=1e-4)
    if is_sum_of_all_pairs and not math.isclose(all_pairs, matching_pairs, rel_tol=1e-3):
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


def _refuse_mean(loss_of: Probe, select_rows: RowSelector | None, size: int) -> None:
    """Raise OperatorError for a loss that does not grow with the batch.

    Repeating the examples twice and four times doubles a sum each time, plus a constant. A mean stays the same, or
    grows by a constant each time if it compares examples with each other.
    """
    if select_rows is None:
        return

    once, twice, four_times = (loss_of(select_rows(torch.arange(size).repeat(times))) for times in (1, 2, 4))
    if not all(map(math.isfinite, (once, twice, four_times))) or abs(once) < 1e-9:
        return

    grows_like_a_mean = abs(four_times - twice) <= 1.5 * abs(twice - once) + 1e-4 * abs(once)
    if grows_like_a_mean:
        raise OperatorError(
            f"the task's loss looks like a mean: {once:.4g} for {size} examples, {twice:.4g} for the same examples "
            "twice. Call it `criterion` instead of `loss` and leave it as it is, or make it the sum over the batch: "
            'reduction="sum"'
        )


def _check_probabilities(objective: Objective, precision: Precision) -> Iterator[CheckResult]:
    """Warn about nn.BCELoss in half precision, where a confident sigmoid rounds to 1 and loses its gradient."""
    torch_loss = objective.torch_loss() if precision != "fp32" else None
    if torch_loss is not None and torch_loss.function is F.binary_cross_entropy:
        problem = f"{precision} rounds probabilities near 1 to 1, so nn.BCELoss can't correct confident mistakes"
        remedy = 'remove the sigmoid and use nn.BCEWithLogitsLoss, or set train.precision = "fp32"'
        yield yellow("loss", problem, remedy)


def _adds_up(loss_of: Probe, select_rows: RowSelector | None, size: int) -> bool:
    """Return whether the loss is the sum over two parts of the examples, cut at several places; True without a cut."""
    if select_rows is None or size < 2:
        return True

    batch_loss = loss_of(select_rows(torch.arange(size)))
    for first_size in sorted({size // 2, max(1, size // 4), size - size // 3}):
        part_losses = [loss_of(select_rows(part)) for part in torch.arange(size).split([first_size, size - first_size])]
        scale = max(map(abs, (batch_loss, *part_losses)))
        if math.isfinite(scale) and abs(sum(part_losses) - batch_loss) > 1e-3 * scale:
            return False
    return True
