"""Keeps SGD from running away under a correction that is a round old.

An offset pushes a site in directions in which its own loss doesn't resist. At a high rate, its gradients can then grow
with each step until the run diverges. So a gradient is limited to twice the site's largest one of the earlier rounds.
A limit from the usual gradients would also cut those of rare outcomes.

When BatchNorm freezes, nothing keeps the activations in bounds any more, and a few steps as large as those of round 1
can destroy the model. So the round before that starts a new record.
"""

import math
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

MOST_GROWTH = 2.0  # in one round
LARGEST = "/largest"  # after the name of a control variate, in a site's local state

# torch's own optimizers use these functions; there is no public form for several tensors.
_norms: Any = torch._foreach_norm  # pyright: ignore
_multiply: Any = torch._foreach_mul_  # pyright: ignore
_raise_to: Any = torch._foreach_maximum_  # pyright: ignore


class SpikeLimit:
    """The largest norm of each parameter's gradients. It never waits for the GPU.

    Attributes:
        largest: These norms, by their names in the local state.
    """

    def __init__(self, devices: Mapping[str, torch.device], stored: Mapping[str, Tensor]) -> None:
        self._limits: dict[str, Tensor] = {}
        self.largest: dict[str, Tensor] = {}
        for name, device in devices.items():
            earlier = float(stored.get(name + LARGEST, 0.0))
            self._limits[name] = torch.tensor(MOST_GROWTH * earlier or math.inf, device=device)
            self.largest[name + LARGEST] = torch.tensor(earlier, device=device)

    def forget_earlier_rounds(self) -> None:
        """Let the next round's limits follow from this round alone."""
        for norm in self.largest.values():
            norm.zero_()

    def apply(self, gradients: Mapping[str, Tensor], loss_scale: Tensor | None) -> None:
        """Limit and record the gradients of a step, with a few calls for all that share a device and a dtype."""
        alike = defaultdict[tuple[torch.device, torch.dtype], dict[str, Tensor]](dict)
        for name, gradient in gradients.items():
            alike[gradient.device, gradient.dtype][name] = gradient

        for (device, dtype), named in alike.items():
            tensors = [*named.values()]
            norms = torch.stack(_norms(tensors, dtype=torch.promote_types(dtype, torch.float32))).float()
            if loss_scale is not None:
                norms /= loss_scale.to(device)
            norms.nan_to_num_(0.0, 0.0)  # fp16 may have overflowed, and then skips the step

            limits = torch.stack([self._limits[name] for name in named])
            _multiply(tensors, (limits / norms).clamp_(max=1.0).unbind())
            _raise_to([self.largest[name + LARGEST] for name in named], norms.minimum(limits).unbind())
