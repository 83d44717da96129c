"""DP-SGD: limits the effect of each example on a step, and adds noise.

A step's gradient is (sum over the batch of g * min(1, C / |g|) + N(0, (zC)^2)) / expected batch, where g is an
example's gradient over all parameters, C is dp.clip_norm and z is dp.noise_multiplier. Opacus' hooks compute g; norms,
sum and noise are computed here, exactly also for several ranks, micro-batches and an empty batch.
Source: Abadi et al. 2016, "Deep Learning with Differential Privacy", arXiv:1607.00133, algorithm 1.

B = examples of a micro-batch, D = elements of all trained parameters
"""

import logging
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError

from ..checks.checklist import run_checks
from ..compute.devices import CPU
from ..compute.precision import resolve_precision
from ..compute.randomness import seeded
from ..compute.undo import untraced
from ..model.tensor_roles import modules_with_frozen_buffers
from ..parallel.whole_model import WholeModel
from ..session import Session
from ..task.job import Job
from .example_check import check_examples
from .example_gradients import clear_gradients, per_example_gradients, recording_example_gradients, trained_parameters
from .noise import GaussianNoise

log = logging.getLogger(__name__)

CLIP_MARGIN = 1e-6  # relative to clip_norm: float32 norms are inexact, and no example may exceed the bound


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
    precision = resolve_precision(job.train.precision, session.ranks.device)
    if precision == "fp16":
        raise OperatorError(
            'local differential privacy computes in fp32 or bf16: set train.precision = "fp32". With fp16, a single '
            "example decides whether a step is left out"
        )

    model = session.model
    assert isinstance(model, WholeModel), "plans that split a model are refused before"
    run_checks(session, job, trains=True)  # before Opacus' hooks, which would record its trial passes
    buffers_before = {name: buffer.to(CPU, copy=True) for name, buffer in _persistent_buffers(session.module)}
    frozen_modules = set(modules_with_frozen_buffers(session.module, model.roles))
    if model.independent_for is not session.task:  # a model that passes in full is tested only once for each task
        with untraced(session.state()), seeded(seed=0, device=session.ranks.device):
            holds_later = check_examples(
                session, dataset, frozen_modules, micro_batch_size=job.train.micro_batch_size, precision=precision
            )
            _check_buffers(session.module, buffers_before)
        if holds_later:
            model.independent_for = session.task

    with recording_example_gradients(session.module, frozen_modules):
        private = DpSgd(session, job)
        yield private
    if left_out := int(private.left_out):
        log.warning("gradients that are not finite were left out", extra={"examples": left_out})
    _check_buffers(session.module, buffers_before)


class DpSgd:
    """A training's private gradients on one rank.

    Call `add_micro_batch` after each micro-batch, and `finish` before the optimizer's step. The noise comes from a
    cryptographic generator with a new key for each start of a job. It is drawn and added in float64 on rank 0, which
    sends the result to the others. Neither method reads a value from a GPU, which would wait for it.
    """

    def __init__(self, session: Session, job: Job) -> None:
        self.ranks = session.ranks
        self.bound = job.dp.clip_norm * (1 - CLIP_MARGIN)
        self.noise = GaussianNoise(std=job.dp.noise_multiplier * job.dp.clip_norm)
        self.expected_batch_size = job.train.batch_size
        self.trained = trained_parameters(session.module)

        # The clipped gradients are summed in one vector, of which each parameter has a view.
        sizes = [parameter.numel() for _, parameter in self.trained]
        self.sum_D = torch.zeros(sum(sizes), device=session.ranks.device)
        spans = zip(accumulate(sizes, initial=0), sizes, strict=False)
        self._parameter_sums = [self.sum_D[start : start + size] for start, size in spans]

        # The number of examples whose gradient was not finite.
        self.left_out = torch.zeros((), dtype=torch.int64, device=session.ranks.device)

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
        self.left_out += (~finite_B).sum()

        # A factor of 0 is not enough, because 0 * inf is NaN. Only on the CPU is asking cheaper than replacing.
        is_known_finite = finite_B.is_cpu and bool(finite_B.all())
        for parameter_sum, gradients in contributions:
            gradients = gradients.float()
            if not is_known_finite:
                gradients = gradients.contiguous().nan_to_num_(0.0, 0.0, 0.0)
            # Unlike `factor_B @ gradients`, `mv` never uses TF32, whose rounding would exceed CLIP_MARGIN.
            parameter_sum += torch.mv(gradients.T, factor_B)

        for _, parameter in self.trained:
            clear_gradients(parameter)

    @torch.no_grad()
    def finish(self) -> None:
        """Set the step's gradient: the sum over ranks, with noise, divided by the expected batch size."""
        self.ranks.sum_to_first(self.sum_D)
        if self.ranks.rank == 0 and self.noise.std:
            self.noise.add_to(self.sum_D)
        self.ranks.broadcast(self.sum_D)

        for (_, parameter), parameter_sum in zip(self.trained, self._parameter_sums, strict=True):
            parameter.grad = (parameter_sum / self.expected_batch_size).to(parameter.dtype).view_as(parameter)
        self.sum_D.zero_()


def _persistent_buffers(module: nn.Module) -> list[tuple[str, Tensor]]:
    """Return the model's persistent buffers: those in the update would have no noise; frozen ones do not change."""
    state = module.state_dict(keep_vars=True)
    return [(name, buffer) for name, buffer in module.named_buffers() if name in state]


def _check_buffers(module: nn.Module, before: Mapping[str, Tensor]) -> None:
    """Raise OperatorError if a persistent buffer differs from its value in `before`."""
    for name, buffer in _persistent_buffers(module):
        if not torch.equal(buffer.to(CPU), before[name]):
            raise OperatorError(
                f"the buffer {name!r} of the model changes in training and would leave without noise: remove it, or "
                "keep it constant",
                summary="a buffer of the model changes in training, which local differential privacy would not protect",
            )
