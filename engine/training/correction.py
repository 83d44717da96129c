"""Corrects a site's gradients towards those of all sites, for any optimizer. `auto` and a script's SCAFFOLD use it.

    offset       strength * (the last mean of all sites - this site's last mean gradient)
    each step    uses gradient + offset, after any clipping
    kept         the mean of this round's gradients
    sent         the mean of gradient + offset

The offsets cancel in the sum, which leaves the mean gradient of all sites. After its first round, a site never sends
its plain mean. With the update, that would give the sum of the offsets, and so the gradient of a site that has left.

Source: Karimireddy et al. 2020, "SCAFFOLD: Stochastic Controlled Averaging for Federated Learning", arXiv:1910.06378.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import torch
from torch import Tensor, nn

from murmur.protocol.controls import CONTROL, POOLED_EXAMPLES, controls_file, controls_for
from murmur.protocol.recipes.auto import passes_per_epoch
from murmur.protocol.tensors import check_file, read_layout

from ..compute.devices import CPU
from ..model.files import TORCH_DTYPES, map_tensors
from ..model.local_state import read_local_state
from ..task.job import Job

# Below 1, whatever keeps the offsets from cancelling fades: a site that has left, a lost state, or rounding.
AUTO_STRENGTH = 0.9


class Controls(NamedTuple):
    """The control variates after a training, named "control/<parameter>"."""

    sent: dict[str, Tensor]
    kept: dict[str, Tensor]


class Correction:
    """The offsets of one training, and the sums of its gradients. It never waits for the GPU."""

    def __init__(self, job: Job, parameters: Mapping[str, nn.Parameter]) -> None:
        """Prepare for those of these parameters that are sent."""
        self._is_auto = job.algorithm == "auto"
        self._limit = job.clip_value if self._is_auto else 0.0
        self._shared = _shared_controls(job)
        stored = read_local_state(job.own, CONTROL) if job.own else {}
        self._own = {CONTROL + name: tensor for name, tensor in stored.items()}

        self._names = {
            parameter: CONTROL + name
            for name, parameter in parameters.items()
            if CONTROL + name in self._shared and parameter.is_floating_point()
        }
        self._offsets = {name: self._offset(name).to(parameter.device) for parameter, name in self._names.items()}
        self._sums = {name: torch.zeros_like(offset) for name, offset in self._offsets.items()}
        self._steps = {name: torch.zeros((), dtype=torch.int64, device=CPU) for name in self._sums}

    @property
    def state(self) -> dict[str, Tensor]:
        """What a checkpoint stores, and restores in place."""
        return self._sums | {f"steps/{name}": steps for name, steps in self._steps.items()}

    @property
    def was_applied(self) -> bool:
        return any(self._steps.values())

    @torch.no_grad()
    def apply(self, parameters: Iterable[nn.Parameter], loss_scale: Tensor | None = None) -> None:
        """Record and correct the dense gradients of a step. `loss_scale` is a factor that they still have."""
        for parameter in parameters:
            name = self._names.get(parameter)
            gradient = parameter.grad
            if name is None or gradient is None or gradient.is_sparse:
                continue

            measured = gradient.nan_to_num(0.0, 0.0, 0.0)  # fp16 may have overflowed
            offset = self._offsets[name]
            if loss_scale is not None:
                measured /= loss_scale.to(gradient.device)
                offset = offset * loss_scale.to(gradient.device)
            self._sums[name] += measured
            self._steps[name] += 1
            gradient += offset

    @torch.no_grad()
    def value(self, parameters: Iterable[nn.Parameter]) -> Tensor | float:
        """Return the term of the loss whose gradients the offsets are."""
        corrected = (parameter for parameter in parameters if parameter in self._names)
        return sum((parameter * self._offsets[self._names[parameter]]).sum() for parameter in corrected)

    def finish(self) -> Controls:
        """Return the new control variates. Those of a parameter without gradients stay as they are."""
        sent = dict(self._shared)
        kept = dict(self._own)
        for name, offset in self._offsets.items():
            if steps := int(self._steps[name]):
                corrected = self._sums[name] / steps + offset
                if self._limit:  # if the masks clipped it unnoticed, the offsets would not cancel
                    corrected.clamp_(-self._limit, self._limit)
                sent[name] = corrected.cpu()
                kept[name] = (corrected - offset).cpu()
        return Controls(sent, kept)

    def _offset(self, name: str) -> Tensor:
        shared = self._shared[name]
        if self._is_auto:  # a site's first round has none
            return AUTO_STRENGTH * (shared - self._own.get(name, shared))
        return shared - self._own.get(name, 0.0)


def count_passes(job: Job, examples: int, batch_size: int) -> int:
    """Return how often a job passes over its data in each epoch."""
    if job.controls is None:
        return 1
    pooled_examples = int(_read_controls_file(job)[POOLED_EXAMPLES])
    return passes_per_epoch(
        examples=examples, pooled_examples=pooled_examples, batch_size=batch_size, round=job.round, rounds=job.rounds
    )


def count_batches_once(model: nn.Module, job: Job, passes: int) -> None:
    """Give BatchNorm's counters the values of one pass. Sums with changing passes would show the sites' sizes."""
    if passes == 1:
        return
    version = map_tensors(job.model, read_layout(job.model))
    for name, counter in model.named_buffers():
        if name.endswith("num_batches_tracked") and name in version:
            before = int(version[name])
            counter.fill_(before + (int(counter) - before) // passes)


def _shared_controls(job: Job) -> dict[str, Tensor]:
    layout = read_layout(job.model)
    specs = controls_for(layout)
    if job.algorithm == "auto" and job.controls is None:
        return {spec.name: torch.zeros(spec.shape, dtype=TORCH_DTYPES[spec.dtype], device=CPU) for spec in specs}
    tensors = _read_controls_file(job) if job.controls else map_tensors(job.model, layout)
    return {spec.name: tensors[spec.name] for spec in specs}


def _read_controls_file(job: Job) -> dict[str, Tensor]:
    assert job.controls is not None
    layout = controls_file(read_layout(job.model))
    check_file(job.controls, layout)
    return map_tensors(job.controls, layout)
