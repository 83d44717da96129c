"""DP-SGD: limits the effect of each example on a step, and adds noise.

A step's gradient is (sum over the batch of g * min(1, C / |g|) + N(0, (zC)^2)) / expected batch, where g is an
example's gradient over all parameters, C is dp.clip_norm and z is dp.noise_multiplier. Opacus' hooks compute g; norms,
sum and noise are computed here, exactly also for several ranks, micro-batches and an empty batch.
Source: Abadi et al. 2016, "Deep Learning with Differential Privacy", arXiv:1607.00133, algorithm 1.

B = examples of a micro-batch, D = elements of all trained parameters
"""

from __future__ import annotations

import logging
import math
import os
import warnings
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError

from ...job import Job
from ..devices import move
from ..model.tensor_roles import modules_with_frozen_buffers
from ..model.whole_model import WholeModel
from ..randomness import SecureRandom, derive_seed, seeded
from ..session import Session
from .optimizer_step import resolve_precision

log = logging.getLogger(__name__)

NOISE_CHUNK = 1 << 18  # elements per call of the noise generator
CLIP_MARGIN = 1e-6  # relative to clip_norm: float32 norms are inexact, and no example may exceed the bound
TOLERANCE = 1e-3  # between two ways to compute the same gradient, relative to the largest value


@contextmanager
def dpsgd(session: Session, job: Job, dataset: Dataset[Any]) -> Generator[DpSgd | None]:
    """Yield a `DpSgd` for one training, with Opacus' hooks on the model until the block ends.

    Unless dp.mode is "local", yield None and leave the model alone.

    Raises:
        OperatorError: Opacus is missing, the precision is fp16, a layer does not support DP-SGD, or a buffer changed
            during the training and would leave the site without noise.
    """
    if job.dp.mode != "local":
        yield None
        return
    if resolve_precision(job.train.precision, session.ranks.device) == "fp16":
        raise OperatorError(
            'local differential privacy computes in fp32 or bf16: set train.precision = "fp32". With fp16, a single '
            "example decides whether a step is left out"
        )

    model = session.model
    assert isinstance(model, WholeModel), "plans that split a model are refused before"
    buffers_before = {name: buffer.clone() for name, buffer in _persistent_buffers(session.module)}
    frozen_modules = set(modules_with_frozen_buffers(session.module, model.roles))
    hooks = _add_opacus_hooks(session.module, frozen_modules)
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Full backward hook is firing")  # a first layer's input has no gradient
            if model.independent_for is not session.task:  # the model is tested only once for each task
                _check_examples(session, dataset)
                _check_buffers(session.module, buffers_before)
                model.independent_for = session.task
            yield DpSgd(session, job)
        _check_buffers(session.module, buffers_before)
    finally:
        hooks.cleanup()
        session.module.zero_grad()


class DpSgd:
    """A training's private gradients on one rank.

    Call `add_micro_batch` after each micro-batch, and `finish` before the optimizer's step. The noise comes from a
    cryptographic generator with a new key for each start of a job. It is drawn and added in float64 on rank 0, which
    sends the result to the others.
    """

    def __init__(self, session: Session, job: Job) -> None:
        self.ranks = session.ranks
        self.bound = job.dp.clip_norm * (1 - CLIP_MARGIN)
        self.noise_std = job.dp.noise_multiplier * job.dp.clip_norm
        self.expected_batch_size = job.train.batch_size
        self.trained = _trained_parameters(session.module)

        # The clipped gradients are summed in one vector, of which each parameter has a view.
        sizes = [parameter.numel() for _, parameter in self.trained]
        self.sum_D = torch.zeros(sum(sizes), device=session.ranks.device)
        spans = zip(accumulate(sizes, initial=0), sizes, strict=False)
        self._parameter_sums = [self.sum_D[start : start + size] for start, size in spans]
        self._noise = SecureRandom(os.urandom(32))

    @torch.no_grad()
    def add_micro_batch(self, examples: int) -> None:
        """Clip each example's gradient from the last backward pass, and add it to the step's sum.

        An example whose gradient is not finite counts as zero, so that it can't determine the result. `examples` is the
        size of the micro-batch.
        """
        # For each parameter that was used: its view of the sum, and its gradients with one row per example.
        contributions: list[tuple[Tensor, Tensor]] = []
        for (name, parameter), parameter_sum in zip(self.trained, self._parameter_sums, strict=True):
            gradients = per_example_gradients(name, parameter, examples)
            if gradients is not None:
                contributions.append((parameter_sum, gradients.reshape(examples, -1)))

        # An example's norm is taken over all parameters, and its factor is min(1, bound / norm).
        squares_B = torch.zeros(examples, device=self.sum_D.device)
        for _, gradients in contributions:
            squares_B += torch.linalg.vector_norm(gradients, dim=1, dtype=torch.float32).square()
        norm_B = squares_B.sqrt()
        finite_B = norm_B.isfinite()
        factor_B = torch.where(finite_B, self.bound / norm_B.clamp(min=self.bound), 0.0)

        all_finite = bool(finite_B.all())
        if not all_finite:
            log.warning("gradients that are not finite were left out", extra={"examples": int((~finite_B).sum())})
        for parameter_sum, gradients in contributions:
            if all_finite:
                parameter_sum += factor_B @ gradients.float()
            else:  # a factor of 0 is not enough, because 0 * inf is NaN
                parameter_sum += factor_B @ gradients.float().nan_to_num(0.0, 0.0, 0.0)

        for _, parameter in self.trained:
            _clear_gradients(parameter)

    @torch.no_grad()
    def finish(self) -> None:
        """Set the step's gradient: the sum over ranks, with noise, divided by the expected batch size."""
        self.ranks.sum_to_first(self.sum_D)
        if self.ranks.rank == 0 and self.noise_std:
            for chunk_D in self.sum_D.split(NOISE_CHUNK):
                noise_D = self._noise.normals(len(chunk_D)).mul_(self.noise_std)
                chunk_D.copy_(chunk_D.double() + noise_D.to(chunk_D.device))
        self.ranks.broadcast(self.sum_D)

        for (_, parameter), parameter_sum in zip(self.trained, self._parameter_sums, strict=True):
            parameter.grad = (parameter_sum / self.expected_batch_size).to(parameter.dtype).view_as(parameter)
        self.sum_D.zero_()


def per_example_gradients(name: str, parameter: nn.Parameter, examples: int) -> Tensor | None:
    """Return a parameter's gradients per example from Opacus' hooks, (B, *its shape), or None if it was not used.

    Raises:
        OperatorError: The parameter has a gradient, but not one for each example.
    """
    per_example: Any = getattr(parameter, "grad_sample", None)
    if per_example is None and parameter.grad is None:
        return None
    if not isinstance(per_example, Tensor):
        raise OperatorError(
            f"{_describe_layer(name)} of the model has no per-example gradients, which local differential privacy "
            f"needs: its parameter {name!r} is used outside of its own layer's forward()"
        )
    if len(per_example) != examples:
        raise OperatorError(
            f"{_describe_layer(name)} of the model saw {len(per_example)} rows for {examples} examples. Local "
            "differential privacy bounds what an example adds, so each layer's input must have one row per example, in "
            "its first dimension"
        )
    return per_example


def _add_opacus_hooks(module: nn.Module, frozen: set[nn.Module]) -> Any:
    """Check that every layer supports DP-SGD, add Opacus' hooks to the model, and return their handle.

    The modules in `frozen` have no trained parameters or changing buffers, and are not checked.

    Raises:
        OperatorError: Opacus is missing, or a layer is not supported.
    """
    try:
        from opacus.grad_sample import GradSampleHooks
        from opacus.validators import ModuleValidator
    except ImportError:
        raise OperatorError("local differential privacy needs Opacus: pip install opacus") from None

    for name, layer in module.named_modules():
        if layer in frozen:
            continue
        where = f"the layer {name!r} ({type(layer).__name__})" if name else f"the model ({type(layer).__name__})"
        if isinstance(layer, nn.modules.batchnorm._BatchNorm):  # pyright: ignore[reportPrivateUsage]: all its kinds
            raise OperatorError(
                f"{where} normalizes an example by the others of its batch, so no bound holds for what one example "
                "adds: use GroupNorm, at all clients and in the model that the run starts from"
            )

        opacus_check: Any = ModuleValidator.VALIDATORS.get(type(layer))
        if opacus_check is not None and (errors := opacus_check(layer)):
            raise OperatorError(f"{where} cannot be trained with local differential privacy. Opacus says: {errors[0]}")

        is_trained = any(parameter.requires_grad for parameter in layer.parameters(recurse=False))
        buffers = [buffer_name for buffer_name, _ in layer.named_buffers()] if is_trained else []
        if buffers:
            raise OperatorError(
                f"{where} has parameters and the buffer {buffers[0]!r}: Opacus cannot compute its per-example gradients"
            )
    return GradSampleHooks(module, loss_reduction="sum")


def _check_examples(session: Session, dataset: Dataset[Any]) -> None:
    """Raise OperatorError unless the gradients per example are correct and independent of other examples.

    The first example's gradient is computed twice, in a batch with the second example and in one with the third.
    """
    size: int = len(dataset)  # pyright: ignore[reportArgumentType]: data() has checked it
    session.model.train()
    for layer in session.module.modules():  # random dropout would make the two passes differ
        if isinstance(layer, nn.modules.dropout._DropoutNd):  # pyright: ignore[reportPrivateUsage]: all its kinds
            layer.eval()

    batches = [[0, other] for other in range(1, min(3, size))] if size > 1 else [[0]]
    probes = [_first_example_gradients(session, dataset, indices) for indices in batches]

    if len(probes) == 2:  # with fewer than three examples, there is nothing to compare
        with_second, with_third = probes
        largest = torch.stack([gradient.abs().max() for gradient in with_second.values() if gradient.numel()]).max()
        for name in with_second:
            if name not in with_third or not _are_close(with_second[name], with_third[name], largest):
                raise OperatorError(
                    f"{_describe_layer(name)} of the model: an example's gradient changes with the others of its "
                    "batch, so no bound holds for what one example adds. Look for a layer, or a loss, that mixes "
                    "examples"
                )
    session.model.train()


def _first_example_gradients(session: Session, dataset: Dataset[Any], indices: list[int]) -> dict[str, Tensor]:
    """Run a batch of these examples forward and backward, and return the first one's gradients by parameter name.

    Raises:
        OperatorError: Opacus fails on the model, or its gradients per example do not add up to the batch's.
    """
    device = session.ranks.device
    with seeded(derive_seed("probe"), device):
        inputs, target = next(session.batches(dataset, iter([torch.tensor(indices)]), 0))
        output = session.module(move(inputs, device))
        loss = session.objective.loss(output, move(target, device))
        try:
            loss.backward()
        except (RuntimeError, NotImplementedError, ValueError, TypeError, AttributeError) as error:
            raise OperatorError(f"Opacus cannot compute this model's per-example gradients: {error}") from error

    first_gradients: dict[str, Tensor] = {}
    for name, parameter in _trained_parameters(session.module):
        per_example = per_example_gradients(name, parameter, len(indices))
        if per_example is not None:
            first_gradients[name] = per_example[0].detach().clone()
            batch_gradient = parameter.grad if parameter.grad is not None else torch.zeros_like(parameter)
            if not _are_close(per_example.sum(0), batch_gradient, scale=batch_gradient):
                raise OperatorError(
                    f"{_describe_layer(name)} of the model: Opacus computes wrong per-example gradients for it"
                )
        _clear_gradients(parameter)
    return first_gradients


def _trained_parameters(module: nn.Module) -> list[tuple[str, nn.Parameter]]:
    return [(name, parameter) for name, parameter in module.named_parameters() if parameter.requires_grad]


def _clear_gradients(parameter: nn.Parameter) -> None:
    parameter.grad = None
    parameter.grad_sample = None  # pyright: ignore[reportAttributeAccessIssue]: Opacus keeps it there


def _are_close(first: Tensor, second: Tensor, scale: Tensor) -> bool:
    """Return whether two gradients are equal within TOLERANCE, relative to the largest magnitude in `scale`."""
    largest = float(scale.abs().max()) if scale.numel() else 0.0
    if not first.numel() or not math.isfinite(largest):
        return True  # nothing can be compared
    return float((first - second).abs().max()) <= TOLERANCE * largest + 1e-6


def _persistent_buffers(module: nn.Module) -> list[tuple[str, Tensor]]:
    """Return the model's persistent buffers: those in the update would have no noise; frozen ones do not change."""
    state = module.state_dict(keep_vars=True)
    return [(name, buffer) for name, buffer in module.named_buffers() if name in state]


def _check_buffers(module: nn.Module, before: Mapping[str, Tensor]) -> None:
    """Raise OperatorError if a persistent buffer differs from its value in `before`."""
    for name, buffer in _persistent_buffers(module):
        if not torch.equal(buffer, before[name]):
            raise OperatorError(
                f"the buffer {name!r} of the model changes in training and would leave without noise: remove it, or "
                "keep it constant"
            )


def _describe_layer(parameter_name: str) -> str:
    layer = parameter_name.rpartition(".")[0]
    return f"the layer {layer!r}" if layer else "the top level"
