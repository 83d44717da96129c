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
from ..data.sources import Stream, spread_rows
from ..devices import move
from ..loaded_task import LoadedTask
from ..model.interface import Model
from ..model.side_effects import UnsentTensors
from ..model.tensor_roles import TensorRoles
from ..model.whole_model import WholeModel
from ..parallel.mesh import Mesh
from ..parallel.ranks import Ranks
from ..randomness import seeded
from ..training.training_step import Piece
from ..trees import clone_tensors
from . import whole_batch

log = logging.getLogger(__name__)

EXAMPLES = 4  # at most; their gradients must fit into memory together
TOLERANCE = 0.01  # relative difference that rounding, also in TF32, does not reach
INDIVISIBLE = (
    "a batch gives other gradients in parts than as a whole, so micro-batches and processes would change the model. "
    "The output for an example depends on the others or on padding, or the batch is not its first dimension: change "
    "the model, or train with train.micro_batch = 0 in one process"
)


def check_step(model: WholeModel, task: LoadedTask, dataset: Dataset[Any], ranks: Ranks, piece: int) -> None:
    """Compare the engine's loss and gradients for a few examples with those of a plain script that calls the criterion.

    If torch's own sum gives another step, the task's objective is made to call the criterion itself. The model is in
    evaluation mode, so that dropout and BatchNorm make no difference; nothing is compared for other randomness, or if
    a script could not take the step.

    Args:
        piece: The number of examples in a part, if micro-batches or ranks divide batches; else 0.

    Raises:
        OperatorError: A divided batch gives another step, or training changes the criterion's own state.
    """
    objective = task.objective
    module = model.module
    device = ranks.device
    if objective.criterion is None or isinstance(dataset, Stream):
        return

    criterion = objective.criterion
    rows = spread_rows(dataset, min(EXAMPLES, max(2, piece or 2)))[0]

    def batches(parts: int) -> list[Any]:
        return [move(batch, device) for batch in task.batches(dataset, iter(rows.chunk(parts)))]

    def script_step() -> Tensor:
        [(inputs, target)] = batches(1)
        criterion_on_device = criterion.to(device) if isinstance(criterion, nn.Module) else criterion
        loss = criterion_on_device(module(inputs), target)
        loss.backward()
        return loss

    def engine_step(parts: int) -> Tensor:
        """Compute the gradients as the engine does, with the examples divided into this many micro-batches."""
        # The scale of 1.0 is not used here, and any `counted` above 0 includes a piece in the loss.
        pieces = [Piece(inputs, target, 1.0, counted=1) for inputs, target in batches(parts)]
        count = sum(objective.count(piece.target, len(rows)) for piece in pieces) or 1
        if objective.needs_whole_batch and parts > 1:
            return whole_batch.backward(
                pieces,
                model=module,
                unwrapped=module,
                buffers=(),
                loss=lambda output, target: objective.loss(output, target) / count,
                differentiate=Tensor.backward,
                exchange=lambda _: nullcontext(),
                ranks=Ranks.alone(str(device)),
            )

        losses = [objective.loss(module(piece.inputs), piece.target) for piece in pieces]
        loss = torch.stack(losses).sum() / count
        loss.backward()
        return loss

    # Take the script's step, which must not change the criterion.
    model.train(False)
    criterion_module = criterion if isinstance(criterion, nn.Module) else nn.Module()
    # With empty roles, this watches all tensors of the criterion for changes.
    criterion_state = UnsentTensors(criterion_module, TensorRoles(travels=(), buffers=frozenset()))
    try:
        expected = _step_fingerprint(model, script_step, device, seed=0)
    except Exception as error:  # training reports it if it matters
        log.debug("the step is not compared with a script's", extra={"why": str(error)})
        return
    if changed := criterion_state.changed():
        raise OperatorError(
            f"training changes {changed[0]!r} of the task's criterion, which would be lost: keep it in the model, and "
            "return it with the output"
        )
    if not expected.isfinite().all():
        return

    # Compare it with torch's own sum over the undivided batch.
    if objective.known_loss is not None:
        undivided = _step_fingerprint(model, lambda: engine_step(1), device, seed=0)
        if _steps_differ(expected, undivided):
            objective.call_criterion()

    # Compare it with a divided batch. BatchNorm without running statistics uses the batch's, also in evaluation.
    norms = (layer for layer in module.modules() if isinstance(layer, nn.modules.batchnorm._BatchNorm))  # pyright: ignore[reportPrivateUsage]: all its kinds
    if not piece or len(rows) < 2 or any(norm.running_mean is None for norm in norms):
        return
    with_other_seed = _step_fingerprint(model, script_step, device, seed=1)
    if not torch.allclose(expected, with_other_seed, rtol=1e-4):
        return  # the step is random

    try:
        in_parts = _step_fingerprint(model, lambda: engine_step(2), device, seed=0)
    except (RuntimeError, ValueError) as error:
        raise OperatorError(INDIVISIBLE) from error
    if _steps_differ(expected, in_parts):
        raise OperatorError(INDIVISIBLE)


def check_state(model: WholeModel, task: LoadedTask, dataset: Dataset[Any], device: torch.device) -> None:
    """Raise OperatorError if micro-batches leave other buffers or parameters than a whole batch does.

    Integer counters and torch's own layers are not compared: they follow the micro-batches, as in a script that
    accumulates gradients.
    """
    if isinstance(dataset, Stream):
        return
    rows = spread_rows(dataset, count=2)[0]
    if len(rows) < 2:
        return

    custom_layers = [layer for layer in model.module.modules() if _is_custom(layer)]
    custom_buffer_ids = {
        id(buffer) for layer in custom_layers for buffer in layer.buffers(recurse=False) if buffer.is_floating_point()
    }
    # The tensors that outlast a round: those that are sent, and those that the site keeps.
    persistent_names = {*model.roles.travels, *model.roles.local}
    compared_names = [
        name
        for name, tensor in model.changing.items()
        if name in persistent_names and (tensor.requires_grad or id(tensor) in custom_buffer_ids)
    ]

    def changes(parts: int, seed: int) -> dict[str, Tensor]:
        """Return how forward passes over the rows, in this many parts, change the tensors; then undo the changes."""
        with model.restoring(), torch.no_grad():
            # An EMA copy only moves if it differs from the weights, so perturb them.
            with seeded(seed=0, device=device):
                for tensor in model.changing.values():
                    if tensor.requires_grad:
                        tensor.add_(torch.rand_like(tensor), alpha=0.01)

            before = {name: tensor.clone() for name, tensor in model.changing.items() if name in compared_names}
            with seeded(seed, device):
                for inputs, _ in task.batches(dataset, iter(rows.chunk(parts))):
                    model.module(move(inputs, device))
            after = model.changing
            # Multiplying by 1.0 converts to floating point.
            return {name: after[name] * 1.0 - old * 1.0 for name, old in before.items() if not old.equal(after[name])}

    # Only the task's own layers are in training mode.
    model.train()
    for layer in {*model.module.modules()}.difference(custom_layers):
        layer.training = False

    try:
        expected = changes(parts=1, seed=0) if custom_layers else {}
        if not expected:
            return
        with_other_seed = changes(parts=1, seed=1)
        in_parts = changes(parts=2, seed=0)
    except Exception as error:  # training reports it if it matters
        log.debug("the state is not compared with a script's", extra={"why": str(error)})
        return

    for name, change in expected.items():
        is_deterministic = change.equal(with_other_seed.get(name, 0 * change))
        if is_deterministic and _are_far_apart(change, in_parts.get(name, 0 * change)):
            raise OperatorError(
                f"the model changes {name!r} in each forward pass, so micro-batches would give it another value than "
                "whole batches: train with train.micro_batch = 0 and without parallel.pipeline, and lower "
                "train.batch_size if memory is short"
            )


def check_split(split: Model, whole: WholeModel, task: LoadedTask, dataset: Dataset[Any], mesh: Mesh, job: Job) -> None:
    """Raise OperatorError if a split model has other outputs than the whole one, or training would lose a change.

    All ranks call it. Outputs that depend on the seed are not compared.

    Args:
        whole: A complete copy of the model with the job's weights, which it has again afterwards.
    """
    if isinstance(dataset, Stream):
        return
    inputs, _ = next(task.batches(dataset, iter(spread_rows(dataset, EXAMPLES)[:1])))

    def output_tensors(model: Model, seed: int) -> list[Tensor]:
        stages = mesh.size("pipeline") if model is split else 1
        with seeded(seed, mesh.ranks.device), torch.no_grad():
            outputs = model.outputs(clone_tensors([inputs] * stages), "fp32") or [None]
        return [leaf.float() for leaf in _pytree.tree_leaves(outputs[0]) if isinstance(leaf, Tensor)]

    split.train(False)
    whole.train(False)
    with whole.restoring():
        outputs = zip(
            output_tensors(whole, seed=0), output_tensors(whole, seed=1), output_tensors(split, seed=0), strict=False
        )
    differs = any(
        expected.equal(with_other_seed) and expected.shape == actual.shape and _are_far_apart(expected, actual)
        for expected, with_other_seed, actual in outputs
    )
    same_on_all_ranks = mesh.ranks.minimum(float(not differs))
    if not same_on_all_ranks:
        raise OperatorError(
            "the model gives other outputs when it is split than as a whole: make the task's stages(model, n) or "
            "tensor_plan(model) do all that forward() does, or use parallel.shard"
        )

    whole.only_computes(inputs)  # runs forward passes in both modes
    whole.trained(job)  # raises if they have changed or created a tensor that is not sent
    whole.load(job)


def _is_custom(module: nn.Module) -> bool:
    """Return whether a layer is neither one of torch's own nor derived from its normalization layers."""
    return not type(module).__module__.startswith("torch.") and not _is_norm(module)


def _is_norm(module: nn.Module) -> bool:
    return isinstance(module, nn.modules.batchnorm._NormBase)  # pyright: ignore[reportPrivateUsage]: all its kinds


def _step_fingerprint(model: WholeModel, step: Callable[[], Tensor], device: torch.device, seed: int) -> Tensor:
    """Run a step, undo its effects, and return its loss followed by two numbers for each parameter's gradient.

    These are its norm and a projection, because copies of the gradients could exceed the memory.
    """
    with model.restoring():
        model.module.zero_grad()
        with seeded(seed, device), torch.enable_grad():
            numbers = [step().detach().double().view(1)]

        for parameter in model.parameters:
            gradient = torch.zeros(1, device=device) if parameter.grad is None else parameter.grad.to_dense()
            gradient = gradient.flatten()
            if gradient.is_complex():
                gradient = torch.view_as_real(gradient).flatten()
            gradient = gradient.float()

            norm = gradient.norm()
            projection = gradient[::3].sum() / max(len(gradient), 1) ** 0.5
            numbers.append(torch.stack([norm, projection]).double())
        return torch.cat(numbers).cpu()


def _steps_differ(expected: Tensor, actual: Tensor) -> bool:
    """Return whether two fingerprints of steps differ in their loss, the first number, or in their gradients."""
    return _are_far_apart(expected[:1], actual[:1]) or _are_far_apart(expected[1:], actual[1:])


def _are_far_apart(expected: Tensor, actual: Tensor) -> bool:
    """Return whether two tensors differ by more than rounding explains."""
    return bool((expected - actual).norm() > TOLERANCE * expected.norm() + 1e-6)
