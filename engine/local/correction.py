"""Corrects a site's gradients towards those of all sites, for any optimizer: `auto`, and a script's SCAFFOLD.

    each step    uses gradient + offset, after any clipping
    own          the mean of gradient + offset
    next offset  strength * (offset + (the mean of all sites' own - this site's own) / gain)

The offsets cancel over the sites. Two rules keep sums from being combined to one site's gradient:

- A site never sends a gradient without its offset. The sum of the offsets would show a site that has left.
- With SGD, the update is the same mean times the site's own number of steps, so a difference of the two sums would
  cancel all sites with equally many. There, the update takes the place of the mean. The gain, which is otherwise 1,
  turns it into a gradient. An unknown optimizer may be such an SGD, so it is not corrected.

If a run is known to have only SGD, the server reads that mean from the update. Otherwise, the site sends it too.

`auto` evens out the sites' steps by repeating their data. SCAFFOLD sends each update per step instead.

Source: Karimireddy et al. 2020, "SCAFFOLD: Stochastic Controlled Averaging for Federated Learning", arXiv:1910.06378.
"""

from collections import ChainMap
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.optim import Optimizer

from murmur.protocol.controls import (
    CONTROL,
    GAINS,
    USERS,
    controls_file,
    controls_for,
    read_controls_layout,
    sent_layout,
)
from murmur.protocol.script_warnings import Warn
from murmur.protocol.tensors import check_file, read_layout

from ..compute.devices import CPU
from ..model.files import TORCH_DTYPES
from ..model.local_state import open_local_state
from ..model.tensor_file import TensorFile
from ..task.check_result import warning
from ..task.job import Job
from ..task.local_state import CORRECTED_ROUND
from .optimizer_kinds import distance_of_sgd, is_normalizing
from .rule import Group, LocalOutcome, LocalRule, add_offsets, laid_out_like
from .second_moments import least_moment, raise_second_moment
from .shared_statistics import is_last_round_before_freeze
from .spikes import SpikeLimit

# Below 1, whatever keeps the offsets from cancelling fades: a site that has left, a lost state, or rounding.
STRENGTH = 0.9
# An update of SGD lags behind its gradients by its momentum. In the short rounds of `auto`, an offset that follows it
# at once can swing until the run diverges. These values reach the same offset, in half steps.
SGD_STRENGTH = 0.95
SGD_SHARE = 0.5
LEAST_GAIN = 1e-5  # below it, as at the end of a schedule, an update is mostly rounding
OFFSET = "/offset"  # after the name of a control variate, in a site's local state
_HALF_STEPS = CONTROL + ".half_steps"


class Correction(LocalRule):
    """The offsets of one training, and the sums of its gradients. It never waits for the GPU."""

    def __init__(self, job: Job, parameters: Mapping[str, nn.Parameter]) -> None:
        """Prepare for those of these parameters that are sent."""
        super().__init__()
        self._job = job
        self._layout = read_layout(job.model)
        self._specs = {spec.name: spec for spec in controls_for(self._layout)}
        self._places = {name: place for place, name in enumerate(self._specs)}
        self._shared = read_controls_file(job)
        self._stored = stored_controls(job)
        self._gains = self._shared[GAINS]
        self._users = self._shared[USERS] if USERS in self._shared else torch.ones_like(self._gains)

        self._names = {
            parameter: CONTROL + name
            for name, parameter in parameters.items()
            if CONTROL + name in self._places and parameter.is_floating_point()
        }
        self._offsets: dict[str, Tensor] = {}
        self._sums: dict[str, Tensor] = {}
        for parameter in self._names:
            if parameter.requires_grad or self._names[parameter] in self._stored:
                self._offset_of(parameter)
        self._steps = np.zeros(len(self._places))
        self._distances = np.zeros(len(self._places))  # how far SGD moves each parameter for a gradient of 1
        counters = {"steps": torch.from_numpy(self._steps), "distances": torch.from_numpy(self._distances)}
        devices = {name: parameter.device for parameter, name in self._names.items()}
        self._least_new_moments: dict[str, Tensor] = {}
        self._spikes = SpikeLimit(devices, self._stored)
        if is_last_round_before_freeze(job):
            self._spikes.forget_earlier_rounds()
        self.state = self._sums | counters | self._spikes.largest

    @torch.no_grad()
    def adjust_state(self, optimizer: Optimizer) -> None:
        """Raise Adam's second moments where the offsets swing.

        Once in a round is enough for old moments, which change slowly. New ones are raised before each step.
        """
        for group in optimizer.param_groups:
            for parameter in group["params"] if "betas" in group else ():
                name = self._names.get(parameter)
                if name not in self._offsets or name not in self._stored:
                    continue
                state = optimizer.state.get(parameter)
                if name in self._least_new_moments:
                    raise_second_moment(state or {}, group, self._least_new_moments[name])
                elif not state:
                    self._least_new_moments[name] = self._least_moment(name)
                elif not self._steps[self._places[name]]:
                    raise_second_moment(state, group, self._least_moment(name))

    @torch.no_grad()
    def after_clipping(self, groups: Sequence[Group], loss_scale: Tensor | None = None) -> None:
        for group in groups:
            distance = distance_of_sgd(group)
            if distance is None and not is_normalizing(group):
                continue
            if distance is None and self._job.method.derives_controls:
                self.findings.add(warning(Warn.NOT_SGD))
                continue
            self._correct(group["params"], distance, loss_scale)

    @torch.no_grad()
    def loss_term(self, parameters: Sequence[nn.Parameter]) -> Tensor | float:
        if self._job.method.derives_controls:  # L-BFGS is not corrected then
            return 0.0
        corrected = (parameter for parameter in parameters if parameter in self._names)
        return sum((parameter * self._offset_of(parameter)).sum() for parameter in corrected)

    def finish(self, steps: int) -> LocalOutcome:
        version = TensorFile(self._job.model, self._layout)
        counted_steps = max(1, steps) if self._job.method.divides_by_steps else 0
        scale = 1 / (counted_steps or 1)
        # The shared mean decides the precision: a large model's has bfloat16.
        dtypes = {spec.name: TORCH_DTYPES[spec.dtype] for spec in controls_file(self._job.method, self._layout).tensors}
        own: dict[str, Tensor] = {}
        for parameter, name in self._names.items():
            place = self._places[name]
            if self._distances[place]:
                incoming = version[name.removeprefix(CONTROL)].to(self._offsets[name])
                change = incoming.sub_(parameter.detach()).mul_(scale)
                is_only_kept = self._job.method.derives_controls
                own[name] = change.to(dtypes[name] if is_only_kept else change.dtype).to(CPU)
            elif self._steps[place]:
                own[name] = self._sums[name].div_(self._steps[place])

        kept = {name: values.to(dtypes[name]) for name, values in own.items()}
        kept |= {name + OFFSET: self._offsets[name].to(dtypes[name]) for name in own}
        kept[CORRECTED_ROUND] = torch.tensor(self._job.round)
        if self._distances.any():
            kept[_HALF_STEPS] = torch.tensor(True)
            kept |= {name: norm.cpu() for name, norm in self._spikes.largest.items()}
        sent = self._sent(own, self._distances * scale)
        return LocalOutcome(tensors=sent, local_state=kept, scale=scale, effective_steps=counted_steps)

    def _correct(self, parameters: Sequence[nn.Parameter], distance: float | None, loss_scale: Tensor | None) -> None:
        """Correct and record the dense gradients of an optimizer's group. Only SGD has a `distance`."""
        gradients: dict[str, Tensor] = {}
        offsets: list[Tensor] = []
        for parameter in parameters:
            name = self._names.get(parameter)
            gradient = parameter.grad
            if name is not None and gradient is not None and not gradient.is_sparse:
                gradients[name] = gradient
                offsets.append(self._offset_of(parameter))
        self.was_applied |= bool(gradients)

        places = [self._places[name] for name in gradients]
        if distance is None:
            totals = [self._sums[name] for name in gradients]
            self._steps[places] += 1
        else:
            totals = []
            self._spikes.apply(gradients, loss_scale)
            self._distances[places] += distance
        add_offsets([*gradients.values()], offsets, loss_scale, totals)

    def _sent(self, own: Mapping[str, Tensor], distances: NDArray[np.float64]) -> dict[str, Tensor]:
        """Return the tensors that the site sends with its update."""
        method = self._job.method
        if method.derives_controls:
            gains = torch.from_numpy(distances).float()
            return {GAINS: gains, USERS: (gains > 0).float()}

        # For a parameter without gradients, the site sends what it got.
        names = {spec.name for spec in sent_layout(method, self._layout).tensors}
        sent = {name: self._shared[name] for name in self._shared if name in names and name not in own}
        sent.update(own)
        sent[GAINS] = self._gains.clone()
        for name in own:
            place = self._places[name]
            sent[GAINS][place] = float(distances[place]) or 1.0
        return sent

    def _offset_of(self, parameter: nn.Parameter) -> Tensor:
        """Return a parameter's offset. A frozen one only gets that, and its sum, if it trains after all."""
        name = self._names[parameter]
        if name not in self._offsets:
            self._offsets[name] = laid_out_like(parameter, self._offset(name, parameter.device))
            if not self._job.method.derives_controls:
                self._sums[name] = torch.zeros_like(self._offsets[name])
        return self._offsets[name]

    def _offset(self, name: str, device: torch.device) -> Tensor:
        spec = self._specs[name]
        dtype = TORCH_DTYPES[spec.dtype]
        if name not in self._stored:
            return torch.zeros(spec.shape, dtype=dtype, device=device)

        # The sites that have not trained the parameter add zeros to both the shared mean and its gain.
        place = self._places[name]
        gain = float(self._gains[place])
        offset = self._stored[name + OFFSET].to(device).to(dtype)  # a stored tensor is read into new memory
        strength, share = (SGD_STRENGTH, SGD_SHARE) if _HALF_STEPS in self._stored else (STRENGTH, 1.0)
        if self._was_in_last_sum and gain > LEAST_GAIN:
            difference = self._stored[name].to(device).to(dtype).mul_(-float(self._users[place]))
            offset.add_(difference.add_(self._shared[name].to(device)), alpha=share / gain)
        return offset.mul_(strength)

    def _least_moment(self, name: str) -> Tensor:
        return least_moment(self._offsets[name], self._stored[name + OFFSET])

    @cached_property
    def _was_in_last_sum(self) -> bool:
        return int(self._stored[CORRECTED_ROUND]) == self._job.round - 1


def read_controls_file(job: Job) -> Mapping[str, Tensor]:
    """Return the tensors of the file that came with the job's version, with zeros for those that it lacks."""
    model = read_layout(job.model)
    zero = {dtype: torch.zeros((), dtype=torch_dtype, device=CPU) for dtype, torch_dtype in TORCH_DTYPES.items()}
    zeros = {spec.name: zero[spec.dtype].expand(spec.shape) for spec in controls_file(job.method, model).tensors}
    if job.controls is None:  # in round 1
        return zeros

    layout = read_controls_layout(job.method, model, job.controls)
    check_file(job.controls, layout)
    return ChainMap(cast(Any, TensorFile(job.controls, layout)), zeros)


def stored_controls(job: Job) -> Mapping[str, Tensor]:
    """Return the site's local state, in which the names of a rule's tensors start with CONTROL."""
    return open_local_state(job.own) if job.own else {}
