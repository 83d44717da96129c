"""Compares loss, gradients and state after a few examples with those of a plain script, before the first training."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils import _pytree  # pyright: ignore[reportPrivateUsage]: torch's own public functions are built on it
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError

from ...job import Job
from ..data.batches import copied, move
from ..data.sources import Stream, spread
from ..loaded_task import LoadedTask
from ..model.interface import Model
from ..model.side_effects import UnsentTensors
from ..model.tensor_roles import TensorRoles
from ..model.whole_model import WholeModel
from ..parallel.mesh import Mesh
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
    objective = task.objective
    module = model.module
    device = ranks.device
    if objective.criterion is None or isinstance(dataset, Stream):
        return
    criterion = objective.criterion
    rows = spread(dataset, min(EXAMPLES, max(2, piece or 2)))[0]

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
            alone = Ranks.alone(str(device))
            total = objective.loss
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


def check_state(model: WholeModel, task: LoadedTask, dataset: Dataset[Any], device: torch.device) -> None:
    """Raise OperatorError if micro-batches leave other buffers or parameters than a whole batch does.

    Integer counters and torch's own layers are not compared: they follow the micro-batches, as in a script that
    accumulates gradients.
    """
    if isinstance(dataset, Stream) or len(rows := spread(dataset, 2)[0]) < 2:
        return
    own = [m for m in model.module.modules() if not type(m).__module__.startswith("torch.") and not _is_norm(m)]
    buffers = {id(b) for m in own for b in m.buffers(recurse=False) if b.is_floating_point()}
    sent = {*model.roles.travels, *model.roles.local}
    names = [n for n, t in model.changing.items() if n in sent and (t.requires_grad or id(t) in buffers)]

    def changes(parts: int, seed: int) -> dict[str, Tensor]:
        with model.restoring(), torch.no_grad():
            with seeded(0, device):
                for p in (t for t in model.changing.values() if t.requires_grad):
                    p.add_(torch.rand_like(p), alpha=0.01)  # an EMA copy only moves if it differs from the weights
            before = {name: t.clone() for name, t in model.changing.items() if name in names}
            with seeded(seed, device):
                for inputs, _ in task.batches(dataset, iter(rows.chunk(parts))):
                    model.module(move(inputs, device))
            after = model.changing
            return {name: after[name] * 1.0 - t * 1.0 for name, t in before.items() if not t.equal(after[name])}

    model.train()
    for module in {*model.module.modules()}.difference(own):
        module.training = False
    try:
        expected = changes(1, 0) if own else {}
        if not expected:
            return
        again, in_parts = changes(1, 1), changes(2, 0)
    except Exception as error:  # training reports it if it matters
        log.debug("the state is not compared with a script's", extra={"why": str(error)})
        return
    for name, change in expected.items():
        if change.equal(again.get(name, 0 * change)) and _far(change, in_parts.get(name, 0 * change)):
            raise OperatorError(
                f"the model changes {name!r} in each forward pass, so micro-batches would give it another value than "
                "whole batches: train with train.micro_batch = 0 and without parallel.pipeline, and lower "
                "train.batch_size if memory is short"
            )


def check_split(split: Model, whole: WholeModel, task: LoadedTask, dataset: Dataset[Any], mesh: Mesh, job: Job) -> None:
    """Raise OperatorError if a split model has other outputs than the whole one, or training would lose a change.

    All ranks call it. whole: a copy with the job's weights.
    """
    if isinstance(dataset, Stream):
        return
    inputs, _ = next(task.batches(dataset, iter(spread(dataset, EXAMPLES)[:1])))

    def output(model: Model, seed: int) -> list[Tensor]:
        stages = mesh.size("pipeline") if model is split else 1
        with seeded(seed, mesh.ranks.device), torch.no_grad():
            outputs = model.outputs(copied([inputs] * stages), "fp32") or [None]
        return [leaf.float() for leaf in _pytree.tree_leaves(outputs[0]) if isinstance(leaf, Tensor)]

    split.train(False)
    whole.train(False)
    with whole.restoring():
        outputs = zip(output(whole, 0), output(whole, 1), output(split, 0), strict=False)
    differs = any(a.equal(again) and a.shape == b.shape and _far(a, b) for a, again, b in outputs)
    if not mesh.ranks.least(float(not differs)):
        raise OperatorError(
            "the model gives other outputs when it is split than as a whole: make the task's stages(model, n) or "
            "tensor_plan(model) do all that forward() does, or use parallel.shard"
        )
    whole.only_computes(inputs)
    whole.trained(job)
    whole.load(job)


def _is_norm(module: nn.Module) -> bool:
    return isinstance(module, nn.modules.batchnorm._NormBase)  # pyright: ignore[reportPrivateUsage]: all its kinds


def _outcome(model: WholeModel, step: Callable[[], Tensor], device: torch.device, seed: int) -> Tensor:
    """The loss, and the norm and a projection of each gradient, because copies could exceed the memory."""
    with model.restoring():
        model.module.zero_grad()
        with seeded(seed, device), torch.enable_grad():
            numbers = [step().detach().double().view(1)]
        for p in model.parameters:
            gradient = (torch.zeros(1, device=device) if p.grad is None else p.grad.to_dense()).flatten()
            gradient = (torch.view_as_real(gradient).flatten() if gradient.is_complex() else gradient).float()
            numbers.append(torch.stack([gradient.norm(), gradient[::3].sum() / max(len(gradient), 1) ** 0.5]).double())
        return torch.cat(numbers).cpu()


def _differ(expected: Tensor, actual: Tensor) -> bool:
    return _far(expected[:1], actual[:1]) or _far(expected[1:], actual[1:])  # the loss, and the gradients


def _far(expected: Tensor, actual: Tensor) -> bool:
    return bool((expected - actual).norm() > NEAR * expected.norm() + 1e-6)
