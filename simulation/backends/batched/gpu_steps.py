"""Trains clients on a GPU in lockstep: each step runs the same kernels on the same memory, so it can be replayed.

K = clients that train together, S = steps of the one with the most, B = rows of one step, R = K · B
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import vmap
from torch.nn import functional

from murmur.protocol.recipe_sections import Train

from .client_parameters import REPLAYED, ClientParameters, Sums
from .cuda_graph import GraphedWork
from .examples import Group
from .losses import Loss


def suits(train: Train) -> bool:
    """Whether an optimizer's steps can be replayed. SGD's first step differs if there is dampening."""
    return train.optimizer in REPLAYED and not train.optimizer_options.get("dampening")


class Lockstep:
    """K clients of one model.

    Clients with fewer steps are summed after their last one and continue with zero gradients.
    """

    def __init__(
        self,
        forward: Callable[[Tensor], Tensor],
        loss: Loss,
        start: Mapping[str, Tensor],
        clients: int,
        train: Train,
        mu: float,
    ) -> None:
        """forward: (R, …) to (R, …), with the weights in `values`. loss: of each row, (R,)."""
        self._forward = forward
        self._loss = loss
        self.clients = clients
        self._stacked = ClientParameters(start, clients, train, mu)
        self._scheduled: tuple[Any, Any] = None, None
        self._given: tuple[Tensor, ...] = ()  # inputs, targets and weights of a step's rows
        self._step = GraphedWork(self._one_step)
        self._leave = GraphedWork(self._add)
        first = next(iter(start.values()))
        self._total = torch.zeros((), dtype=torch.float64, device=first.device)
        self._weight_K = torch.zeros(clients, dtype=torch.float64, device=first.device)
        self._sums: Sums = {n: torch.zeros(t.shape, dtype=torch.float64, device=t.device) for n, t in start.items()}

    @property
    def values(self) -> Mapping[str, nn.Parameter]:
        """The clients' weights by name, (K, …) each."""
        return self._stacked.values

    def train(self, group: Group, weights: Sequence[float], sums: Sums) -> Tensor:
        """Train a group of K clients from the version's weights. Adds to the sums, and returns the sum of the losses.

        weights: clients with weight 0 only fill the group.
        """
        self._stacked.restart()
        for total in (self._total, *self._sums.values()):
            total.zero_()
        share_SR, leaving = self._schedule(group, weights)
        inputs = group.inputs_KN.flatten(0, 1)
        targets = group.target_SKB.flatten(1, 2)
        at_SR = group.at_SKB.flatten(1)
        if not self._given:
            self._given = inputs[at_SR[0]], targets[0].clone(), share_SR[0].clone()
        for number, at_R in enumerate(at_SR.unbind()):
            torch.index_select(inputs, 0, at_R, out=self._given[0])
            self._given[1].copy_(targets[number])
            self._given[2].copy_(share_SR[number])
            self._step()
            if number in leaving:
                self._weight_K.copy_(leaving[number])
                self._leave()
        for name, total in self._sums.items():
            sums[name] += total
        return self._total.clone()

    def _schedule(self, group: Group, weights: Sequence[float]) -> tuple[Tensor, dict[int, Tensor]]:
        """Each example's share of its client's step, (S, R), and the weights of clients by their last step.

        Cached, because most clients of a federation have the same size.
        """
        about = group.sizes, [*weights]
        if self._scheduled[0] != about:
            sizes_SK = group.sizes_SK
            weight_K = torch.tensor(weights, dtype=torch.float64)
            valid_SKB = torch.arange(group.at_SKB.shape[2]) < (sizes_SK * (weight_K > 0)).unsqueeze(2)
            share_SR = (valid_SKB / sizes_SK.clamp(min=1).double().unsqueeze(2)).flatten(1)
            last_SK = (sizes_SK > 0) & (torch.cat([sizes_SK[1:], torch.zeros_like(sizes_SK[:1])]) == 0)
            device = self._total.device
            leaving = {n: (weight_K * last_K).to(device) for n, last_K in enumerate(last_SK) if last_K.any()}
            self._scheduled = about, (share_SR.to(device), leaving)
        return self._scheduled[1]

    def _one_step(self) -> None:
        inputs_R, target_R, share_R = self._given
        loss_R = self._loss(self._forward(inputs_R), target_R)
        values = [*self.values.values()]
        gradients = torch.autograd.grad((loss_R * share_R).sum(), values, allow_unused=True)
        for value, gradient in zip(values, gradients, strict=True):
            value.grad = gradient
        self._stacked.step()
        self._total += torch.where(share_R > 0, loss_R.detach(), 0).sum()

    def _add(self) -> None:
        self._stacked.add(self._weight_K, self._sums)


def by_rows(loss: Loss, output_R: Tensor, target_R: Tensor) -> Loss | None:
    """The loss of each row, (R,), for a loss that is a sum over rows; None if it can't be determined."""
    rows: Loss = vmap(lambda output, target: loss(output.unsqueeze(0), target.unsqueeze(0)))
    try:
        found_R: Any = rows(output_R, target_R)
        return rows if torch.allclose(found_R.sum(), loss(output_R, target_R), rtol=1e-4) else None
    except Exception:  # the loss reads values or the number of rows
        return None


def cross_entropies(output_R: Tensor, target_R: Tensor) -> Tensor:
    """Cross-entropy of each row."""
    found_R = functional.cross_entropy(output_R, target_R, reduction="none")
    return found_R if found_R.ndim == 1 else found_R.flatten(1).sum(1)
