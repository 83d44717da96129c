"""Stacked copies of the parameters, one for each client of a group, and their optimizer.

K = clients of the group, A = those still training
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from murmur.aggregation.optimizers import build
from murmur.protocol.recipes.training import Train

Sums = dict[str, Tensor]  # by parameter: weighted sums of the clients' changes, float64

# Optimizers of torch.optim that update each element separately, so they can update stacked copies.
ELEMENTWISE = frozenset({"SGD", "Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "Adagrad", "Adadelta", "ASGD"})


class ClientParameters:
    """A copy of each parameter for each client, updated by one torch optimizer.

    Attributes:
        values: The stacked copies by parameter name, (A, …) each.
    """

    def __init__(
        self,
        start: Mapping[str, Tensor],
        clients: int,
        train: Train,
        mu: float,
        corrections: Mapping[str, Tensor] | None = None,
    ) -> None:
        """Copy the parameters in `start` for each client.

        Args:
            mu: The strength of the proximal term towards `start`.
            corrections: What SCAFFOLD adds to the clients' gradients, (K, …) for each parameter.
        """
        self._corrections = corrections or {}
        self._start = {name: tensor.detach() for name, tensor in start.items()}
        self._train = train
        self._mu = mu
        self._active = clients
        self.values = {
            name: nn.Parameter(tensor.repeat(clients, *[1] * tensor.ndim)) for name, tensor in self._start.items()
        }
        self._all_clients = {name: parameter.detach() for name, parameter in self.values.items()}  # the same memory

        parameters = self.values.values()
        options = train.optimizer_options
        # There is nothing to optimize here if all layers use the low-rank form.
        self._optimizer = build(train.optimizer, parameters, train.lr, options, foreach=None) if start else None

    def narrow(self, active: int) -> None:
        """Continue with only the first `active` clients. The others keep their values."""
        if active == self._active:
            return

        if self._optimizer is not None:
            # New tensors, because autograd remembers the shape for which it first computed a gradient.
            for name, old in [*self.values.items()]:
                new = nn.Parameter(old.detach()[:active])
                self.values[name] = new
                state: dict[str, Any] = self._optimizer.state.pop(old, {})
                # State with the parameter's shape, such as momentum, has a row per client. A step counter is shared.
                self._optimizer.state[new] = {
                    key: entry[:active] if isinstance(entry, Tensor) and entry.shape == old.shape else entry
                    for key, entry in state.items()
                }
            self._optimizer.param_groups[0]["params"] = [*self.values.values()]
        self._active = active

    def step(self) -> None:
        """Update all active clients with their gradients, as the engine's `Stepper.step` does for one.

        This adds the proximal term or the correction, clips each client's gradient, steps the optimizer and clears the
        gradients.
        """
        if self._optimizer is None:
            return

        if self._mu or self._corrections:  # they also apply to parameters that the batch did not use
            for parameter in self.values.values():
                if parameter.grad is None:
                    parameter.grad = torch.zeros_like(parameter)
        gradients = {name: parameter.grad for name, parameter in self.values.items() if parameter.grad is not None}

        with torch.no_grad():
            if self._mu:
                for name, gradient in gradients.items():  # add mu · (weights - start)
                    gradient.add_(self.values[name], alpha=self._mu).sub_(self._start[name], alpha=self._mu)
            for name, correction_K in self._corrections.items():
                gradients[name] += correction_K[: self._active]
            if self._train.clip_norm and gradients:
                _clip_per_client([*gradients.values()], self._train.clip_norm)

        self._optimizer.step()
        self._optimizer.zero_grad()

    def changes(self) -> dict[str, Tensor]:
        """Return each client's trained minus received parameters, (K, …) each."""
        return {name: trained_K - self._start[name] for name, trained_K in self._all_clients.items()}


def add_weighted(changes: Mapping[str, Tensor], weight_K: Tensor, sums: Sums) -> None:
    """Add the clients' changes, (K, …) each, times their weights (float64), to the sums."""
    for name, change_K in changes.items():
        sums[name] += torch.tensordot(weight_K, change_K.double(), 1)


def _clip_per_client(gradients: Sequence[Tensor], max_norm: float) -> None:
    """Scale stacked gradients, (A, …) each, in place as torch's `clip_grad_norm_` would for each client alone."""
    squared_norm_A = sum(gradient.flatten(1).square().sum(1) for gradient in gradients)
    assert isinstance(squared_norm_A, Tensor)
    factor_A = (max_norm / (squared_norm_A.sqrt() + 1e-6)).clamp(max=1.0)
    for gradient in gradients:
        trailing_ones = [1] * (gradient.ndim - 1)
        gradient.mul_(factor_A.view(-1, *trailing_ones))
