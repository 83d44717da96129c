"""Keeps SGD from running away under a correction that is a round old.

An offset pushes a site in directions in which its own loss doesn't resist. At a high rate, its gradients can then grow
with each step until the run diverges. So a gradient is limited to twice the site's largest one of the earlier rounds.
A limit from the usual gradients would also cut those of rare outcomes.

When BatchNorm freezes, nothing keeps the activations in bounds any more, and a few steps as large as those of round 1
can destroy the model. So the round before that starts a new record.
"""

import math
from collections.abc import Mapping

import torch
from torch import Tensor

MOST_GROWTH = 2.0  # in one round
LARGEST = "/largest"  # after the name of a control variate, in a site's local state


class SpikeLimit:
    """The largest norm of each parameter's gradients. It never waits for the GPU.

    Attributes:
        largest: These norms, by their names in the local state.
    """

    def __init__(self, devices: Mapping[str, torch.device], stored: Mapping[str, Tensor]) -> None:
        earlier = {name: float(stored.get(name + LARGEST, 0.0)) for name in devices}
        self._limits = {name: MOST_GROWTH * norm or math.inf for name, norm in earlier.items()}
        self.largest = {name + LARGEST: torch.tensor(earlier[name], device=device) for name, device in devices.items()}

    def forget_earlier_rounds(self) -> None:
        """Let the next round's limits follow from this round alone."""
        for norm in self.largest.values():
            norm.zero_()

    def apply(self, name: str, gradient: Tensor, loss_scale: Tensor | None) -> None:
        norm = gradient.float().norm()
        if loss_scale is not None:
            norm = norm / loss_scale.to(gradient.device).reshape(())
        norm = norm.nan_to_num(0.0, 0.0)  # fp16 may have overflowed, and then skips the step

        limit = self._limits[name]
        gradient *= (limit / norm).clamp(max=1.0)
        largest = self.largest[name + LARGEST]
        largest.copy_(largest.maximum(norm.clamp(max=limit)))
