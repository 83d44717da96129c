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
from ..data.batches import move
from ..model.tensor_roles import still
from ..model.whole_model import WholeModel
from ..randomness import SecureRandom, derive_seed, seeded
from ..session import Session
from .optimizer_step import resolve_precision

log = logging.getLogger(__name__)

CHUNK = 1 << 18  # elements per call of the noise generator
SLACK = 1e-6  # relative to clip_norm: float32 norms are inexact, and no example may exceed the bound
AGREE = 1e-3  # relative to the largest value: tolerance between two ways to compute the same gradient


@contextmanager
def dpsgd(session: Session, job: Job, dataset: Dataset[Any]) -> Generator[DpSgd | None]:
    """DP-SGD during a training, None in other modes; restores the model at the end of the block.

    Raises OperatorError for a model that does not support DP-SGD, with the layer's name, and if Opacus is missing.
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
    before = {name: buffer.clone() for name, buffer in _persistent(session.module)}
    hooks = _hooks(session.module, {*still(session.module, model.roles)})
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Full backward hook is firing")  # a first layer's input has no gradient
            if model.independent_for is not session.task:
                _check_examples(session, dataset)
                _check_buffers(session.module, before)
                model.independent_for = session.task
            yield DpSgd(session, job)
        _check_buffers(session.module, before)
    finally:
        hooks.cleanup()
        session.module.zero_grad()


class DpSgd:
    """A training's gradients on one rank: call `take` after each micro-batch, `finish` before the optimizer's step.

    The noise comes from a cryptographic generator with a new key for each start of a job. It is drawn and added in
    float64 on rank 0, which sends the result to the others.
    """

    def __init__(self, session: Session, job: Job) -> None:
        self.ranks = session.ranks
        self.bound = job.dp.clip_norm * (1 - SLACK)
        self.std = job.dp.noise_multiplier * job.dp.clip_norm
        self.expected = job.train.batch_size
        self.named = [(name, p) for name, p in session.module.named_parameters() if p.requires_grad]
        sizes = [p.numel() for _, p in self.named]
        self.sum_D = torch.zeros(sum(sizes), device=session.ranks.device)
        spans = zip(accumulate(sizes, initial=0), sizes, strict=False)
        self._parts = [self.sum_D[first : first + size] for first, size in spans]
        self._noise = SecureRandom(os.urandom(32))

    @torch.no_grad()
    def take(self, examples: int) -> None:
        """Add a micro-batch's examples, each clipped, from the gradients of the last backward pass.

        An example whose gradient is not finite counts as zero, so that it can't determine the result.
        """
        found = [
            (part, g.reshape(examples, -1))
            for (name, p), part in zip(self.named, self._parts, strict=True)
            if (g := samples(name, p, examples)) is not None
        ]
        squares_B = torch.zeros(examples, device=self.sum_D.device)
        for _, g in found:
            squares_B += torch.linalg.vector_norm(g, dim=1, dtype=torch.float32).square()
        norm_B = squares_B.sqrt()
        finite_B = norm_B.isfinite()
        factor_B = torch.where(finite_B, self.bound / norm_B.clamp(min=self.bound), 0.0)
        broken = not bool(finite_B.all())
        if broken:
            log.warning("gradients that are not finite were left out", extra={"examples": int((~finite_B).sum())})
        for part, g in found:
            part += factor_B @ (g.float().nan_to_num(0.0, 0.0, 0.0) if broken else g.float())
        for _, p in self.named:
            p.grad = p.grad_sample = None  # pyright: ignore[reportAttributeAccessIssue]: Opacus keeps it there

    @torch.no_grad()
    def finish(self) -> None:
        """Set the step's gradient: the sum over ranks, with noise, divided by the expected batch size."""
        self.ranks.sum_to_first(self.sum_D)
        if self.ranks.rank == 0 and self.std:
            for chunk_D in self.sum_D.split(CHUNK):
                noise_D = self._noise.normals(len(chunk_D)).mul_(self.std)
                chunk_D.copy_(chunk_D.double() + noise_D.to(chunk_D.device))
        self.ranks.tell(self.sum_D)
        for (_, p), part in zip(self.named, self._parts, strict=True):
            p.grad = (part / self.expected).to(p.dtype).view_as(p)
        self.sum_D.zero_()


def samples(name: str, parameter: nn.Parameter, examples: int) -> Tensor | None:
    """A parameter's gradients by example, (B, *its shape), from Opacus' hooks; None if it was not used."""
    found: Any = getattr(parameter, "grad_sample", None)
    if found is None and parameter.grad is None:
        return None
    if not isinstance(found, Tensor):
        raise OperatorError(
            f"{_layer(name)} of the model has no per-example gradients, which local differential privacy needs: its "
            f"parameter {name!r} is used outside of its own layer's forward()"
        )
    if len(found) != examples:
        raise OperatorError(
            f"{_layer(name)} of the model saw {len(found)} rows for {examples} examples. Local differential privacy "
            "bounds what an example adds, so each layer's input must have one row per example, in its first dimension"
        )
    return found


def _hooks(module: nn.Module, frozen: set[nn.Module]) -> Any:
    """Add Opacus' hooks to a supported model. frozen: modules without trained parameters or changing buffers."""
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
        check: Any = ModuleValidator.VALIDATORS.get(type(layer))
        if check is not None and (errors := check(layer)):
            raise OperatorError(f"{where} cannot be trained with local differential privacy. Opacus says: {errors[0]}")
        own = dict(layer.named_parameters(recurse=False))
        if any(p.requires_grad for p in own.values()) and (buffers := [n for n, _ in layer.named_buffers()]):
            raise OperatorError(
                f"{where} has parameters and the buffer {buffers[0]!r}: Opacus cannot compute its per-example gradients"
            )
    return GradSampleHooks(module, loss_reduction="sum")


def _check_examples(session: Session, dataset: Dataset[Any]) -> None:
    """Raise OperatorError unless the gradients per example are correct and independent of other examples.

    Trains on the first example twice, each time together with another one.
    """
    size: int = len(dataset)  # pyright: ignore[reportArgumentType]: data() has checked it
    module = session.module
    named = [(n, p) for n, p in session.module.named_parameters() if p.requires_grad]
    session.model.train()
    for layer in module.modules():
        if isinstance(layer, nn.modules.dropout._DropoutNd):  # pyright: ignore[reportPrivateUsage]: all its kinds
            layer.eval()
    first: list[dict[str, Tensor]] = []
    for other in range(1, min(3, size)) if size > 1 else [0]:
        with seeded(derive_seed("probe"), session.ranks.device):
            piece = torch.tensor([0, other] if other else [0])
            inputs, target = next(session.batches(dataset, iter([piece]), 0))
            output = module(move(inputs, session.ranks.device))
            loss = session.objective.loss(output, move(target, session.ranks.device))
            try:
                loss.backward()
            except (RuntimeError, NotImplementedError, ValueError, TypeError, AttributeError) as error:
                raise OperatorError(f"Opacus cannot compute this model's per-example gradients: {error}") from error
        first.append({})
        for name, p in named:
            if (found := samples(name, p, len(piece))) is not None:
                first[-1][name] = found[0].detach().clone()
                grad = p.grad if p.grad is not None else torch.zeros_like(p)
                if not _agree(found.sum(0), grad, grad):
                    raise OperatorError(
                        f"{_layer(name)} of the model: Opacus computes wrong per-example gradients for it"
                    )
            p.grad = p.grad_sample = None  # pyright: ignore[reportAttributeAccessIssue]: Opacus keeps it there
    if len(first) == 2:
        one, two = first
        largest = torch.stack([g.abs().max() for g in one.values() if g.numel()]).max()
        for name in one:
            if name not in two or not _agree(one[name], two[name], largest):
                raise OperatorError(
                    f"{_layer(name)} of the model: an example's gradient changes with the others of its batch, so no "
                    "bound holds for what one example adds. Look for a layer, or a loss, that mixes examples"
                )
    session.model.train()


def _agree(one: Tensor, other: Tensor, scale: Tensor) -> bool:
    largest = float(scale.abs().max()) if scale.numel() else 0.0
    return not one.numel() or not math.isfinite(largest) or float((one - other).abs().max()) <= AGREE * largest + 1e-6


def _persistent(module: nn.Module) -> list[tuple[str, Tensor]]:
    """The model's persistent buffers: those in the update would have no noise; frozen ones do not change."""
    state = module.state_dict(keep_vars=True)
    return [(name, buffer) for name, buffer in module.named_buffers() if name in state]


def _check_buffers(module: nn.Module, before: Mapping[str, Tensor]) -> None:
    for name, buffer in _persistent(module):
        if not torch.equal(buffer, before[name]):
            raise OperatorError(
                f"the buffer {name!r} of the model changes in training and would leave without noise: remove it, or "
                "keep it constant"
            )


def _layer(parameter: str) -> str:
    layer = parameter.rpartition(".")[0]
    return f"the layer {layer!r}" if layer else "the top level"
