"""Stacked copies of the parameters, one for each client of a group, and their optimizer.

K = clients of the group, A = those still training
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from murmur.aggregation.optimizers import build
from murmur.protocol.recipe_sections import Train

from .cuda_graph import replays

Sums = dict[str, Tensor]  # by parameter: weighted sums of the clients' changes, float64

# Optimizers of torch.optim that update each element separately, so they can update stacked copies.
ELEMENTWISE = frozenset({"SGD", "Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "Adagrad", "Adadelta", "ASGD"})
# Their steps don't read tensor values on the host, and zeroed state equals a new optimizer.
REPLAYED = frozenset({"SGD", "Adam", "AdamW", "RMSprop"})


class ClientParameters:
    """A copy of each parameter for each client, updated by one torch optimizer."""

    def __init__(self, start: Mapping[str, Tensor], clients: int, train: Train, mu: float) -> None:
        self._start = {name: t.detach() for name, t in start.items()}
        self._train = train
        self._mu = mu
        self._active = clients
        self.values = {n: nn.Parameter(t.repeat(clients, *(1 for _ in t.shape))) for n, t in self._start.items()}
        values = self.values.values()
        options = train.optimizer_options
        self._optimizer = build(train.optimizer, values, train.lr, options, foreach=None) if start else None
        if self._optimizer and train.optimizer in REPLAYED and replays(next(iter(values)).device):
            self._optimizer.param_groups[0]["capturable"] = True  # keeps the step counters on the device

    @torch.no_grad()
    def restart(self) -> None:
        """Reset all clients to the version's weights, and the optimizer, without allocating memory."""
        for name, value in self.values.items():
            value.copy_(self._start[name])
        for state in self._optimizer.state.values() if self._optimizer else ():
            for tensor in state.values():
                if isinstance(tensor, Tensor):
                    tensor.zero_()

    def narrow(self, active: int, weights: Sequence[float], sums: Sums) -> None:
        """Continue with the first `active` clients. The changes of the others are added to the sums."""
        if active == self._active:
            return
        self._add(active, weights, sums)
        if self._optimizer is not None:
            # New tensors, because autograd remembers the shape for which it first computed a gradient.
            for name, old in [*self.values.items()]:
                new = self.values[name] = nn.Parameter(old.detach()[:active])
                state: dict[str, Any] = self._optimizer.state.pop(old, {})
                like = {k: isinstance(v, Tensor) and v.shape == old.shape for k, v in state.items()}
                self._optimizer.state[new] = {k: v[:active] if like[k] else v for k, v in state.items()}
            self._optimizer.param_groups[0]["params"] = [*self.values.values()]
        self._active = active

    def step(self) -> None:
        """Apply the gradients like `Stepper.step`: proximal term, clipping per client, optimizer step, reset."""
        if self._optimizer is None:
            return
        if self._mu:  # the proximal term also applies to parameters that the batch did not use
            for value in self.values.values():
                if value.grad is None:
                    value.grad = torch.zeros_like(value)
        live = [(v, v.grad, self._start[n]) for n, v in self.values.items() if v.grad is not None]
        with torch.no_grad():
            if self._mu:
                for value, grad, start in live:
                    grad.add_(value, alpha=self._mu).sub_(start, alpha=self._mu)
            if self._train.clip_norm and live:
                squares_A = sum(grad.flatten(1).square().sum(1) for _, grad, _ in live)
                assert isinstance(squares_A, Tensor)
                factor_A = (self._train.clip_norm / (squares_A.sqrt() + 1e-6)).clamp(max=1.0)
                for _, grad, _ in live:
                    grad.mul_(factor_A.view(-1, *(1 for _ in grad.shape[1:])))
        self._optimizer.step()
        self._optimizer.zero_grad()

    def finish(self, weights: Sequence[float], sums: Sums) -> None:
        """Add the changes of the remaining clients to the sums."""
        self._add(0, weights, sums)

    def _add(self, first: int, weights: Sequence[float], sums: Sums) -> None:
        if self.values:
            device = next(iter(self.values.values())).device
            self.add(torch.tensor(weights[first : self._active], dtype=torch.float64, device=device), sums, first)

    def add(self, weight_A: Tensor, sums: Sums, first: int = 0) -> None:
        """Add the changes of the clients from number `first` on, times their weights (float64), to the sums."""
        for name, value in self.values.items():
            moved = (value.detach()[first:] - self._start[name]).double()
            sums[name] += torch.tensordot(weight_A, moved, 1)
