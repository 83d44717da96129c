"""Checks whether a task's loss is a sum over the batch, and whether it can be computed from parts of the batch."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.utils import _pytree  # pyright: ignore[reportPrivateUsage]: torch's own public functions are built on it
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError

from ..data.batches import move
from ..data.sources import spread
from ..loaded_task import LoadedTask
from ..model.interface import Model
from ..parallel.mesh import Mesh
from .criterion import known
from .objective import Objective

log = logging.getLogger(__name__)

PROBE = 8  # number of examples for the test
Cut = Callable[[Tensor], tuple[Any, Any]]  # selects rows of output and target, possibly repeated


def check_loss(model: Model, task: LoadedTask, dataset: Dataset[Any], mesh: Mesh) -> None:
    """Determine whether the task's objective needs whole batches; adds warnings about possible errors to `advice`.

    Raises OperatorError for a `loss` that is a mean, and for one that compares each output with every target.
    """
    objective = task.objective
    adds_up = True
    model.train(False)
    for rows in spread(dataset, PROBE):
        with torch.no_grad():
            inputs, target = next(task.batches(dataset, iter([rows])))
            outputs = model.outputs([inputs] * mesh.size("pipeline"), "fp32")
            if outputs is None:  # they are on another rank
                continue
            target = move(target, mesh.ranks.device)
            cut = _cut(outputs[0], target, len(rows))
            _refuse_broadcast(objective, outputs[0], target)
            if objective.criterion is None:
                _refuse_mean(objective, cut, len(rows))
                _look_at_count(objective, target, len(rows))
            adds_up = adds_up and _adds_up(objective, cut, len(rows))
    if objective.undecided:
        objective.whole = mesh.ranks.least(float(adds_up)) == 0
    elif objective.criterion is None and not adds_up:
        objective.advice = (
            "the loss of a batch is not the sum of the losses of its parts, so micro-batches and processes change the "
            "result: use the mean of a batch as `criterion` instead of `loss`"
        )
    if objective.advice:
        log.warning(objective.advice)


def _cut(output: Any, target: Any, size: int) -> Cut | None:
    """A function that selects rows of output and target; None unless they have one row per example."""
    targets = [leaf for leaf in _pytree.tree_leaves(target) if isinstance(leaf, Tensor)]
    outputs = [leaf for leaf in _pytree.tree_leaves(output) if isinstance(leaf, Tensor)]
    if not targets or any(not t.ndim or len(t) != size for t in targets):
        return None
    if not any(t.ndim and len(t) == size for t in outputs):
        return None

    def of(rows: Tensor) -> tuple[Any, Any]:
        # Some tensors do not belong to examples, such as weights in a model's output.
        return _pytree.tree_map_only(Tensor, lambda t: t[rows] if t.ndim and len(t) == size else t, (output, target))

    return of


def _value(objective: Objective, cut: Cut, rows: Tensor) -> float:
    if objective.on_probe:
        objective.on_probe()
    try:
        return float(objective.loss(*cut(rows)))
    except OperatorError:
        raise
    except Exception:  # it does not support a part of a batch
        return math.nan


def _refuse_broadcast(objective: Objective, output: Any, target: Any) -> None:
    """Raise OperatorError for a loss over all pairs of outputs and targets, which shapes like [8, 1] and [8] cause.

    A criterion may intentionally compare examples of a batch, so it is only refused if the shapes explain it.
    """
    if not (isinstance(output, Tensor) and isinstance(target, Tensor) and output.ndim and target.ndim):
        return
    size = min(len(target), 4)
    if size < 2 or len(output) != len(target) or (objective.criterion is not None and not _grows(output, target)):
        return
    outputs, targets = _distinct(output, target, size)

    def value(first: slice, second: slice) -> float:
        return _value(objective, lambda _: (outputs[first], targets[second]), torch.arange(0))

    whole = value(slice(size), slice(size))
    rows = [slice(i, i + 1) for i in range(size)]
    pairs = [[value(i, j) for j in rows] for i in rows]
    every = sum(map(sum, pairs))
    own = sum(pairs[i][i] for i in range(size))
    if objective.criterion is not None and objective.known is None:
        every /= size  # a mean over all pairs, times the number of examples; torch's own losses are summed
    if math.isclose(whole, every, rel_tol=1e-3) and not math.isclose(every, own, rel_tol=1e-2):
        raise OperatorError(
            f"the loss compares each output with every target, as it does for the shapes [8, 1] and [8]. The model's "
            f"output is {[*output.shape]}, the target {[*target.shape]}: give both the same shape, for example with "
            "squeeze(1)"
        )


def _distinct(output: Tensor, target: Tensor, size: int) -> tuple[Tensor, Tensor]:
    """Rows with different outputs and targets; a new model's are similar, and all rows may have one class."""
    order = target.reshape(len(target), -1)[:, 0].argsort()
    rows = order[torch.linspace(0, len(order) - 1, size, device=order.device).long()]
    output = output[rows]
    target = target[rows].clone()
    if bool((target == target[0]).all()) and _within_unit(target):
        target[1::2] = 1 - target[1::2]
    if output.is_floating_point():
        steps = torch.linspace(0.2, 1, size, device=output.device, dtype=output.dtype)
        steps = steps.view(-1, *[1] * (output.ndim - 1))
        output = output * steps if _within_unit(output) else output + steps
    return output, target


def _within_unit(values: Tensor) -> bool:
    """Whether these values could be probabilities, or classes 0 and 1."""
    return values.dtype != torch.bool and bool(((values >= 0) & (values <= 1)).all())


def _grows(output: Tensor, target: Tensor) -> bool:
    """Whether an operation on both creates more elements than either has."""
    try:
        together = torch.broadcast_shapes(output.shape, target.shape)
    except RuntimeError:
        return False
    return math.prod(together) > max(output.numel(), target.numel())


def _refuse_mean(objective: Objective, cut: Cut | None, size: int) -> None:
    """Raise OperatorError for a loss that does not grow with the batch.

    Repeating the examples twice and four times doubles a sum each time, plus a constant. A mean stays the same, or
    grows by a constant each time if it compares examples with each other.
    """
    if cut is None:
        return
    once, twice, often = (_value(objective, cut, torch.arange(size).repeat(times)) for times in (1, 2, 4))
    if not all(map(math.isfinite, (once, twice, often))) or abs(once) < 1e-9:
        return
    if abs(often - twice) <= 1.5 * abs(twice - once) + 1e-4 * abs(once):
        raise OperatorError(
            f"the task's loss looks like a mean: {once:.4g} for {size} examples, {twice:.4g} for the same examples "
            "twice. Call it `criterion` instead of `loss` and leave it as it is, or make it the sum over the batch: "
            'reduction="sum"'
        )


def _look_at_count(objective: Objective, target: Any, size: int) -> None:
    """Warn about a sum over pixels, tokens or weights that is divided by the number of examples."""
    call = known(objective.total) if objective.counts_examples() else None
    if call is None or call.reduction != "sum" or not isinstance(target, Tensor):
        return
    if (count := call.count(target)) > size:
        objective.advice = (
            f"the loss sums over {count:g} values for {size} examples, which makes steps as many times longer: use the "
            "mean as `criterion` instead of `loss`, or add count(target)"
        )


def _adds_up(objective: Objective, cut: Cut | None, size: int) -> bool:
    """Whether the loss is the sum over any two parts of the examples; True if they can't be divided."""
    if cut is None or size < 2:
        return True
    whole = _value(objective, cut, torch.arange(size))
    for at in sorted({size // 2, max(1, size // 4), size - size // 3}):
        parts = [_value(objective, cut, part) for part in torch.arange(size).split([at, size - at])]
        scale = max(map(abs, (whole, *parts)))
        if math.isfinite(scale) and abs(sum(parts) - whole) > 1e-3 * scale:
            return False
    return True
