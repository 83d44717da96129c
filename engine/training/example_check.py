"""Checks before DP-SGD that an example's gradient is correct, and does not depend on other examples.

Clipping bounds what an example adds only if that holds. The check runs no more examples at once than a training step,
and compares gradients on the CPU.
"""

import math
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError

from ..compute.devices import CPU, move
from ..compute.precision import Precision, autocast
from ..compute.randomness import derive_seed, seeded
from ..compute.ranks import out_of_memory
from ..session import Session
from ..task.check_result import yellow
from .example_gradients import (
    clear_gradients,
    describe_layer,
    per_example_gradients,
    recording_example_gradients,
    trained_parameters,
)

# Between two ways to compute the same gradient, relative to the largest value.
TOLERANCES: dict[Precision, float] = {"fp32": 1e-3, "bf16": 5e-2}

Gradients = dict[str, Tensor]  # of one example, on the CPU, by parameter name


def check_examples(
    session: Session, dataset: Dataset[Any], frozen: set[nn.Module], *, micro_batch_size: int, precision: Precision
) -> bool:
    """Compute the first example's gradient twice, with different other examples, and compare the results.

    The check computes in fp32, which shows smaller differences than bf16, unless only bf16 fits into memory.

    Args:
        session: The session, which has loaded the model.
        dataset: The training data.
        frozen: The modules without trained parameters or changing buffers.
        micro_batch_size: The most examples that the training runs at once.
        precision: The training's precision, fp32 or bf16.

    Returns:
        Whether the result also holds for later trainings with other settings.

    Raises:
        OperatorError: The gradients differ, or Opacus can't compute them correctly.
    """
    size: int = len(dataset)  # pyright: ignore[reportArgumentType]: data() has checked it
    # A data set with fewer than three examples repeats its first.
    second = 1 % size
    third = 2 % size
    examples_are_alone = micro_batch_size == 1 or size == 1
    # An example that is alone in its pass can still depend on earlier passes.
    batches = [[0], [second], [0]] if examples_are_alone else [[0, second], [0, third]]

    try:
        was_compared = _compare_passes(session, dataset, frozen, batches, "fp32")
        return was_compared and not examples_are_alone
    except (MemoryError, RuntimeError) as error:
        if precision == "fp32" or not out_of_memory(error):
            raise

    _compare_passes(session, dataset, frozen, batches, precision)
    return False


def _compare_passes(
    session: Session, dataset: Dataset[Any], frozen: set[nn.Module], batches: list[list[int]], precision: Precision
) -> bool:
    """Compare the first example's gradients in the first and the last batch, and return whether that was possible."""
    session.model.train()
    for layer in session.module.modules():  # random dropout would make the passes differ
        if isinstance(layer, nn.modules.dropout._DropoutNd):  # pyright: ignore[reportPrivateUsage]: all its kinds
            layer.eval()
    try:
        with recording_example_gradients(session.module, frozen):
            first, *_, last = [_first_example_gradients(session, dataset, indices, precision) for indices in batches]
    finally:
        session.model.train()

    magnitudes = [_magnitude(gradient) for gradient in first.values()]
    if not all(map(math.isfinite, magnitudes)):
        problem = "it was not checked that examples do not influence each other, because a gradient is not finite"
        session.findings.add(yellow("privacy", problem, "correct the first training example, or the loss"))
        return False

    limit = TOLERANCES[precision] * max(magnitudes, default=0.0)
    for name in first:
        if name not in last or not _are_close(first[name], last[name], limit):
            raise OperatorError(
                f"{describe_layer(name)} of the model: an example's gradient changes with the others of its batch, so "
                "no bound holds for what one example adds. Look for a layer, or a loss, that mixes examples"
            )
    return True


def _first_example_gradients(
    session: Session, dataset: Dataset[Any], indices: list[int], precision: Precision
) -> Gradients:
    """Run a batch of these examples forward and backward, and return the first one's gradients.

    Raises:
        OperatorError: Opacus fails on the model, or its gradients per example do not add up to the batch's.
    """
    _run_passes(session, dataset, indices, precision)

    first_gradients: Gradients = {}
    for name, parameter in trained_parameters(session.module):
        per_example = per_example_gradients(name, parameter, len(indices))
        if per_example is not None:
            per_example = per_example.detach().to(CPU)
            _check_sum(name, per_example, parameter.grad, precision)
            first_gradients[name] = per_example[0].clone()
        clear_gradients(parameter)
    return first_gradients


def _run_passes(session: Session, dataset: Dataset[Any], indices: list[int], precision: Precision) -> None:
    device = session.ranks.device
    with seeded(derive_seed("probe"), device):
        inputs, target = next(session.batches(dataset, iter([torch.tensor(indices)]), 0))
        with autocast(precision, device):
            loss = session.objective.loss(session.module(move(inputs, device)), move(target, device))
        try:
            loss.backward()
        except (RuntimeError, NotImplementedError, ValueError, TypeError, AttributeError) as error:
            if out_of_memory(error):
                raise
            raise OperatorError(f"Opacus cannot compute this model's per-example gradients: {error}") from error


def _check_sum(name: str, per_example: Tensor, batch_gradient: Tensor | None, precision: Precision) -> None:
    """Raise OperatorError unless a parameter's gradients per example add up to the batch's gradient."""
    total = per_example.sum(0)
    expected = torch.zeros_like(total) if batch_gradient is None else batch_gradient.to(CPU)
    limit = TOLERANCES[precision] * _magnitude(expected)
    if math.isfinite(limit) and not _are_close(total, expected, limit):
        raise OperatorError(f"{describe_layer(name)} of the model: Opacus computes wrong per-example gradients for it")


def _magnitude(values: Tensor) -> float:
    return float(values.abs().max()) if values.numel() else 0.0


def _are_close(first: Tensor, second: Tensor, limit: float) -> bool:
    return _magnitude(first - second) <= limit + 1e-6
