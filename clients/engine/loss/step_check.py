"""Compares the loss and gradients of a few examples with those of a plain script, before a task's first training."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError

from ..data.batches import move
from ..data.sources import Stream, spread
from ..loaded_task import LoadedTask
from ..model.side_effects import UnsentTensors
from ..model.tensor_roles import TensorRoles
from ..model.whole_model import WholeModel
from ..parallel.ranks import Ranks
from ..randomness import seeded
from ..training.training_step import Piece
from . import whole_batch

log = logging.getLogger(__name__)

EXAMPLES = 4  # at most; their gradients must fit into memory together
NEAR = 0.01  # relative difference that rounding, also in TF32, does not reach
INDIVISIBLE = (
    "a batch gives other gradients in parts than as a whole, so micro-batches and processes would change the model. "
    "The output for an example depends on the others or on padding, or the batch is not its first dimension: change "
    "the model, or train with train.micro_batch = 0 in one process"
)


def check_step(model: WholeModel, task: LoadedTask, dataset: Dataset[Any], ranks: Ranks, piece: int) -> None:
    """Make the task's objective call the criterion itself if torch's own sum gives another step.

    piece: examples of a part, if micro-batches or ranks divide batches; else 0. Raises OperatorError if a divided
    batch gives another step. The model is in evaluation mode, so that dropout and BatchNorm make no difference; nothing
    is compared for other randomness, or if a script could not take the step.
    """
    objective, module, device = task.objective, model.module, ranks.device
    if objective.criterion is None or isinstance(dataset, Stream):
        return
    criterion, rows = objective.criterion, spread(dataset, min(EXAMPLES, max(2, piece or 2)))[0]

    def batches(parts: int) -> list[Any]:
        return [move(batch, device) for batch in task.batches(dataset, iter(rows.chunk(parts)))]

    def script() -> Tensor:
        [(inputs, target)] = batches(1)
        loss = (criterion.to(device) if isinstance(criterion, nn.Module) else criterion)(module(inputs), target)
        loss.backward()
        return loss

    def engine(parts: int) -> Tensor:
        pieces = [Piece(inputs, target, 1.0, counted=1) for inputs, target in batches(parts)]
        count = sum(objective.count(piece.target, len(rows)) for piece in pieces) or 1
        if objective.whole and parts > 1:
            alone, total = Ranks.alone(str(device)), objective.loss
            mean: Callable[[Any, Any], Tensor] = lambda *pair: total(*pair) / count  # noqa: E731
            return whole_batch.backward(
                pieces, module, module, (), mean, Tensor.backward, lambda _: nullcontext(), alone
            )
        loss = torch.stack([objective.loss(module(piece.inputs), piece.target) for piece in pieces]).sum() / count
        loss.backward()
        return loss

    model.train(False)
    holder = criterion if isinstance(criterion, nn.Module) else nn.Module()
    state = UnsentTensors(holder, TensorRoles(travels=(), buffers=frozenset()))
    try:
        expected = _outcome(model, script, device, 0)
    except Exception as error:  # training reports it if it matters
        log.debug("the step is not compared with a script's", extra={"why": str(error)})
        return
    if changed := state.changed():
        raise OperatorError(
            f"training changes {changed[0]!r} of the task's criterion, which would be lost: keep it in the model, and "
            "return it with the output"
        )
    if not expected.isfinite().all():
        return
    if objective.known is not None and _differ(expected, _outcome(model, lambda: engine(1), device, 0)):
        objective.call_criterion()
    norms = (m for m in module.modules() if isinstance(m, nn.modules.batchnorm._BatchNorm))  # pyright: ignore[reportPrivateUsage]: all its kinds
    if not piece or len(rows) < 2 or any(norm.running_mean is None for norm in norms):
        return
    if not torch.allclose(expected, _outcome(model, script, device, 1), rtol=1e-4):
        return  # the step is random
    try:
        in_parts = _outcome(model, lambda: engine(2), device, 0)
    except (RuntimeError, ValueError) as error:
        raise OperatorError(INDIVISIBLE) from error
    if _differ(expected, in_parts):
        raise OperatorError(INDIVISIBLE)


def _outcome(model: WholeModel, step: Callable[[], Tensor], device: torch.device, seed: int) -> Tensor:
    """The loss, and the norm and a projection of each gradient, because copies could exceed the memory."""
    try:
        model.module.zero_grad()
        with seeded(seed, device), torch.enable_grad():
            numbers = [step().detach().double().view(1)]
        for p in model.parameters:
            gradient = (torch.zeros(1, device=device) if p.grad is None else p.grad.to_dense()).flatten()
            gradient = (torch.view_as_real(gradient).flatten() if gradient.is_complex() else gradient).float()
            numbers.append(torch.stack([gradient.norm(), gradient[::3].sum() / max(len(gradient), 1) ** 0.5]).double())
        return torch.cat(numbers).cpu()
    finally:
        model.module.zero_grad()


def _differ(expected: Tensor, actual: Tensor) -> bool:
    pairs = (expected[:1], actual[:1]), (expected[1:], actual[1:])  # the loss, and the gradients
    return any((a - b).norm() > NEAR * a.norm() + 1e-6 for a, b in pairs)
