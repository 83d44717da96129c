"""Trains clients with torch, in groups of similar size that fit in memory.

K = clients of a group, A = those still training, R = rows of all of them in a step
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from operator import attrgetter

import torch
from torch import Tensor

from murmur.engine.compute.devices import CPU, move
from murmur.engine.session import Session
from murmur.protocol.messages import Assignment
from murmur.protocol.recipe import Recipe
from murmur.protocol.tensors import Layout

from ..base import Unsuited
from .client_parameters import Sums
from .group import Buffers, Group
from .model import BatchedModel
from .step_loss import StepLoss
from .threads import for_clients_only
from .trainings import Trained, Training

_TRIAL_CLIENTS = 3  # the largest clients, with which a trial step checks that the model can be batched


class GroupTrainer:
    """A `Trainer` for any model that `BatchedModel` supports. Its methods raise Unsuited for others."""

    def __init__(
        self, session: Session, recipe: Recipe, layout: Layout, *, if_faster: bool, uses_kernels: bool
    ) -> None:
        """Wrap the session's model, whose tensors have this layout.

        Args:
            if_faster: Whether to raise Unsuited if sequential training is expected to be faster.
            uses_kernels: Whether convolutions may use compiled code.
        """
        self._module = session.module
        self._loss = StepLoss(session.objective)
        self._device = session.ranks.device
        self._recipe = recipe
        self._specs = layout.update().tensors
        self._if_faster = if_faster
        self._uses_kernels = uses_kernels
        self._buffers = Buffers(self._device)
        self._model: BatchedModel | None = None  # created when it is first needed

    def change_settings(self, recipe: Recipe) -> None:
        """Switch to a recipe with other training settings."""
        previous = self._recipe.train
        self._recipe = recipe
        only_lr_changed = recipe.train.model_copy(update={"lr": previous.lr}) == previous
        if self._model is not None and only_lr_changed:
            self._model.change_learning_rate(recipe)
        else:  # the best way to train a model depends on the other settings
            self._model = None

    def sum(self, trainings: Sequence[Training], weights: Sequence[int], assignment: Assignment) -> Trained:
        model = self._prepare_model(trainings)
        flat_sums = torch.zeros(sum(spec.numel for spec in self._specs), dtype=torch.float64, device=self._device)
        sums = self._unflatten(flat_sums)

        losses: list[Tensor] = []
        count = 0.0
        for indices in self._divide(model, trainings):
            group_trainings = [trainings[k] for k in indices]
            group_weights = [float(weights[k]) for k in indices]
            count += self._sum_group(model, group_trainings, group_weights, assignment.round, sums, losses)

        loss = float(torch.stack(losses).double().sum())
        return Trained(self._unflatten(flat_sums.cpu()), (loss, count))  # a single transfer from the GPU

    def each(self, trainings: Sequence[Training], assignment: Assignment) -> list[Trained]:
        model = self._prepare_model(trainings)
        outcomes: dict[int, Trained] = {}
        for indices in self._divide(model, trainings):
            group_trainings = [trainings[k] for k in indices]
            loss_K = torch.zeros(len(indices), dtype=torch.float64, device=self._device)
            count_K = torch.zeros(len(indices), dtype=torch.float64)
            with _threads_for(model, group_trainings):
                group = self._make_group(group_trainings, assignment.round)
                for loss_A, counts in self._take_steps(model, group, by_client=True):
                    loss_K[: len(counts)] += loss_A
                    count_K[: len(counts)] += torch.tensor(counts, dtype=torch.float64)
                changes = move(model.changes(), CPU)

            losses = zip(loss_K.tolist(), count_K.tolist(), strict=True)
            for place, (k, loss) in enumerate(zip(indices, losses, strict=True)):
                outcomes[k] = Trained({name: change_K[place] for name, change_K in changes.items()}, loss)
        return [outcomes[k] for k in range(len(trainings))]

    def _prepare_model(self, trainings: Sequence[Training]) -> BatchedModel:
        """Return the batched model, in training mode. The first call runs its trial step."""
        self._module.train()
        if self._model is None:
            largest = sorted(trainings, key=attrgetter("size"), reverse=True)[:_TRIAL_CLIENTS]
            model = BatchedModel(
                self._module, self._recipe, self._buffers, self._device, uses_kernels=self._uses_kernels
            )
            model.choose_method(largest)
            if self._if_faster and model.is_slower_than_sequential(largest[0]):
                raise Unsuited("that is faster for a model of this size and kind")
            self._model = model
        return self._model

    def _divide(self, model: BatchedModel, trainings: Sequence[Training]) -> Iterator[list[int]]:
        """Yield the indices of each group's trainings, from the largest to the smallest."""
        remaining = sorted(range(len(trainings)), key=lambda k: trainings[k].size, reverse=True)
        while remaining:
            group_size = model.fits(trainings[remaining[0]])
            yield remaining[:group_size]
            remaining = remaining[group_size:]

    def _sum_group(
        self,
        model: BatchedModel,
        trainings: list[Training],
        weights: list[float],
        round: int,
        sums: Sums,
        losses: list[Tensor],
    ) -> float:
        """Train one group, and add its results to those of the earlier groups.

        Args:
            sums: The clients' weighted changes are added to these.
            losses: Their training losses are appended to this list.

        Returns:
            The denominator of these losses.
        """
        count = 0.0
        with _threads_for(model, trainings):
            for loss, counts in self._take_steps(model, self._make_group(trainings, round), by_client=False):
                losses.append(loss)
                count += sum(counts)
            model.finish(weights, sums)
        return count

    def _take_steps(
        self, model: BatchedModel, group: Group, *, by_client: bool
    ) -> Iterator[tuple[Tensor, Sequence[float]]]:
        """Train a group, and yield the loss and the counts of each step, as `StepLoss.compute` returns them."""
        model.begin(group)
        for step in group:
            model.narrow(step.active)  # clients without further steps leave
            output_R = model.forward(step)
            loss, gradient_R, counts = self._loss.compute(output_R.detach(), group, step, by_client=by_client)
            model.backward(output_R, gradient_R)
            model.step()
            yield loss, counts

    def _make_group(self, trainings: Sequence[Training], round: int) -> Group:
        return Group(trainings, round=round, buffers=self._buffers, device=self._device)

    def _unflatten(self, flat: Tensor) -> Sums:
        """Return views of a flat tensor with the names and shapes of the update's tensors."""
        parts = flat.split([spec.numel for spec in self._specs])
        return {spec.name: part.view(spec.shape) for spec, part in zip(self._specs, parts, strict=True)}


def _threads_for(model: BatchedModel, trainings: Sequence[Training]) -> AbstractContextManager[None]:
    """For small steps, limit torch to one thread, and use its threads to work on several clients at once."""
    return for_clients_only() if model.has_small_steps(trainings) else nullcontext()
