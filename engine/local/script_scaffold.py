"""SCAFFOLD for a script whose run keeps the control variates in its versions.

A script's SCAFFOLD is usually `Correction`. This rule serves the runs without masks that can't use that
(`protocol/recipes/variants.py`). It measures the mean gradient, so any optimizer works.

    each step    uses gradient + offset, after any clipping
    sent         the mean of gradient + offset
    next offset  offset + the version's control variate - what the site has sent
"""

from collections import Counter
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from murmur.protocol.controls import CONTROL, controls_for
from murmur.protocol.tensors import read_layout

from ..model.files import map_tensors
from ..task.job import Job
from .correction import OFFSET, stored_controls
from .rule import Group, LocalOutcome, LocalRule, add_offsets, laid_out_like


class ScriptScaffold(LocalRule):
    """The offsets of one training, and the sums of its gradients."""

    def __init__(self, job: Job, parameters: Mapping[str, nn.Parameter]) -> None:
        super().__init__()
        layout = read_layout(job.model)
        version = map_tensors(job.model, layout)
        self._shared = {spec.name: version[spec.name] for spec in controls_for(layout)}
        self._names = {
            parameter: CONTROL + name
            for name, parameter in parameters.items()
            if CONTROL + name in self._shared and parameter.is_floating_point()
        }

        stored = stored_controls(job)
        self._offsets: dict[str, Tensor] = {}
        for parameter, name in self._names.items():
            shared = self._shared[name]
            offset = stored[name + OFFSET] + (shared - stored[name]) if name in stored else shared
            self._offsets[name] = laid_out_like(parameter, offset)
        self._sums = {name: torch.zeros_like(offset) for name, offset in self._offsets.items()}
        self._steps = Counter[str]()

    @torch.no_grad()
    def after_clipping(self, groups: Sequence[Group], loss_scale: Tensor | None = None) -> None:
        gradients = {
            self._names[parameter]: parameter.grad
            for group in groups
            for parameter in group["params"]
            if parameter in self._names and parameter.grad is not None and not parameter.grad.is_sparse
        }
        offsets = [self._offsets[name] for name in gradients]
        add_offsets([*gradients.values()], offsets, loss_scale, totals=[self._sums[name] for name in gradients])
        self._steps.update(gradients.keys())
        self.was_applied |= bool(gradients)

    @torch.no_grad()
    def loss_term(self, parameters: Sequence[nn.Parameter]) -> Tensor | float:
        corrected = (parameter for parameter in parameters if parameter in self._names)
        return sum((parameter * self._offsets[self._names[parameter]]).sum() for parameter in corrected)

    def finish(self, steps: int) -> LocalOutcome:
        own = {name: self._sums[name].cpu() / count for name, count in self._steps.items()}
        offsets = {name + OFFSET: self._offsets[name].cpu() for name in own}
        return LocalOutcome(tensors=self._shared | own, local_state=own | offsets)
