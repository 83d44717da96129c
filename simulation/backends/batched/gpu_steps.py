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

from murmur.engine.compute.devices import move
from murmur.protocol.recipes.training import Train

from .client_parameters import REPLAYED, ClientParameters, Sums, add_weighted
from .cuda_graph import GraphedWork
from .group import Group
from .losses import Loss


def can_replay_optimizer(train: Train) -> bool:
    """Return whether the optimizer's steps can be replayed. With dampening, SGD's first step differs from the rest."""
    return train.optimizer in REPLAYED and not train.optimizer_options.get("dampening")


class Lockstep:
    """K copies of one model that all take every step, so that one recorded CUDA graph serves for all steps.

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
        """Allocate the clients' weights and the tensors that the graphs use.

        Args:
            forward: The model for all clients, from (R, …) to (R, …). It must use the weights in `values`.
            loss: A function of output and target that returns the loss of each row, (R,).
            start: The model's trainable parameters, which hold the version's weights in each round.
            clients: K.
            train: The settings of the optimizer.
            mu: The strength of the proximal term.
        """
        self._forward = forward
        self._loss = loss
        self.clients = clients
        self._stacked = ClientParameters(start, clients, train, mu)  # each client's copy, and their optimizer
        self._schedule_key: object = None  # the batch sizes and the weights of the cached schedule
        self._schedule: Any = None

        # A CUDA graph always uses the same memory, so its arguments and results are copied to and from these tensors.
        self._step_tensors: tuple[Tensor, ...] = ()  # the inputs, targets and shares of a step's rows
        first = next(iter(start.values()))
        # A `GraphedWork` calls its function normally at first, and later replays it as a recorded CUDA graph.
        self._run_step = GraphedWork(self._one_step, first.device)
        self._sum_finished_clients = GraphedWork(self._add, first.device)
        self._loss_sum = torch.zeros((), dtype=torch.float64, device=first.device)
        self._weight_K = torch.zeros(clients, dtype=torch.float64, device=first.device)
        self._sums: Sums = {
            name: torch.zeros(tensor.shape, dtype=torch.float64, device=tensor.device) for name, tensor in start.items()
        }

    @property
    def values(self) -> Mapping[str, nn.Parameter]:
        """The clients' weights by name, (K, …) each."""
        return self._stacked.values

    def train(self, group: Group, weights: Sequence[float], sums: Sums) -> Tensor:
        """Train a group of K clients from the version's weights, and return the sum of their losses.

        Args:
            weights: Each client's weight in the mean. Clients with the weight 0 only fill the group.
            sums: The clients' weighted updates are added to these.
        """
        self._stacked.restart()
        for total in (self._loss_sum, *self._sums.values()):
            total.zero_()

        share_SR, finishing_weights = self._get_schedule(group, weights)
        all_inputs = group.inputs_KN.flatten(0, 1)
        target_SR = group.target_SKB.flatten(1, 2)
        index_SR = group.index_SKB.flatten(1)
        if not self._step_tensors:
            self._step_tensors = all_inputs[index_SR[0]], target_SR[0].clone(), share_SR[0].clone()
        inputs_R, target_R, share_R = self._step_tensors

        for step, index_R in enumerate(index_SR.unbind()):
            torch.index_select(all_inputs, 0, index_R, out=inputs_R)
            target_R.copy_(target_SR[step])
            share_R.copy_(share_SR[step])
            self._run_step()
            if step in finishing_weights:
                self._weight_K.copy_(finishing_weights[step])
                self._sum_finished_clients()

        for name, total in self._sums.items():
            sums[name] += total
        return self._loss_sum.clone()

    def _get_schedule(self, group: Group, weights: Sequence[float]) -> tuple[Tensor, dict[int, Tensor]]:
        """Return how much each row counts in each step, and when each client's update is summed.

        The last schedule is cached, because most clients of a federation have the same size.

        Returns:
            First, each row's share of its client's mean loss, (S, R). It is 1 / the size of the batch, or 0 for padding
            and for clients with the weight 0. Second, for each step that is some client's last, the weights (K,) of
            the clients that finish there, with 0 for the others.
        """
        key = [training.batch_sizes for training in group.trainings], [*weights]
        if self._schedule_key != key:
            sizes_SK = group.sizes_SK  # each client's batch size in each step; 0 after its last one
            weight_K = torch.tensor(weights, dtype=torch.float64)
            counted_rows_SK = sizes_SK * (weight_K > 0)
            is_counted_SKB = torch.arange(group.index_SKB.shape[2]) < counted_rows_SK.unsqueeze(2)
            share_SR = (is_counted_SKB / sizes_SK.clamp(min=1).double().unsqueeze(2)).flatten(1)

            next_sizes_SK = torch.cat([sizes_SK[1:], torch.zeros_like(sizes_SK[:1])])
            is_last_SK = (sizes_SK > 0) & (next_sizes_SK == 0)
            finishing_weights = {
                step: weight_K * is_last_K for step, is_last_K in enumerate(is_last_SK) if is_last_K.any()
            }
            self._schedule = move((share_SR, finishing_weights), self._loss_sum.device)
            self._schedule_key = key
        return self._schedule

    def _one_step(self) -> None:
        """Take one optimizer step for all clients on the rows in `_step_tensors`, and add to the sum of the losses."""
        inputs_R, target_R, share_R = self._step_tensors
        loss_R = self._loss(self._forward(inputs_R), target_R)
        parameters = [*self.values.values()]
        gradients = torch.autograd.grad((loss_R * share_R).sum(), parameters, allow_unused=True)
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient
        self._stacked.step()
        self._loss_sum += torch.where(share_R > 0, loss_R.detach(), 0).sum()

    def _add(self) -> None:
        """Add the clients' updates, times the weights in `_weight_K`, to the sums."""
        add_weighted(self._stacked.changes(), self._weight_K, self._sums)


def make_row_loss(loss: Loss, output_R: Tensor, target_R: Tensor) -> Loss | None:
    """Turn a summed loss into a function that returns the loss of each row, (R,).

    Returns None if vmap can't run the loss, or if the rows of this sample don't add up to the loss of the whole sample.
    """
    row_loss: Loss = vmap(lambda output, target: loss(output.unsqueeze(0), target.unsqueeze(0)))
    try:
        loss_R: Any = row_loss(output_R, target_R)
        return row_loss if torch.allclose(loss_R.sum(), loss(output_R, target_R), rtol=1e-4) else None
    except Exception:  # the loss reads values or the number of rows
        return None


def cross_entropies(output_R: Tensor, target_R: Tensor) -> Tensor:
    """Return the cross-entropy of each row, summed over the row's positions if it has several."""
    loss_R = functional.cross_entropy(output_R, target_R, reduction="none")
    return loss_R if loss_R.ndim == 1 else loss_R.flatten(1).sum(1)
