"""A client's training in a round, and its outcome. The batches are those of sequential training.

N = examples that a client reads in a round, I = numbers in an example's input
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import cycle, islice
from typing import Protocol

import torch
from torch import Tensor

from murmur.engine.compute.devices import move
from murmur.engine.data.few_rows import seed_of_order, sets_few_apart, swapped_tensor
from murmur.engine.data.sampling import order_of
from murmur.protocol.messages import Assignment
from murmur.protocol.studies import MIN_PEOPLE

from ..base import Unsuited
from .examples import Member

Tensors = dict[str, Tensor]  # by their names in the model


@dataclass(kw_only=True, slots=True)
class Training:
    """A client's training in one round.

    Attributes:
        rows: The rows of the client's tensors that it reads; None for all.
        size: The number of these rows, N. With `train.steps`, the client may have more.
        order: The examples of all steps, as positions among these rows, on the CPU.
        batch_sizes: The number of examples in each step.
        correction: What SCAFFOLD adds to each gradient, by parameter.
    """

    client: Member
    rows: Tensor | None
    size: int
    order: Tensor
    batch_sizes: tuple[int, ...]
    correction: Mapping[str, Tensor] | None = None

    @property
    def steps(self) -> int:
        return len(self.batch_sizes)

    @property
    def width(self) -> int:
        """The number of examples in its largest batch."""
        return max(self.batch_sizes)

    @property
    def inputs(self) -> Tensor:
        """Its inputs, (N, …). They are copied if they are only a part of a tensor."""
        return self.client.inputs if self.rows is None else self.client.inputs.index_select(0, self.rows)

    @property
    def targets(self) -> Tensor:
        return self.client.targets if self.rows is None else self.client.targets.index_select(0, self.rows)

    def gram_matrix(self, inputs_NI: Tensor, *, bias: bool) -> Tensor:
        """Return the dot products of its flattened inputs with each other, (N, N), plus 1 for a layer with a bias.

        The client keeps the matrix of all its examples, so `bias` must not change. The examples may, as in a simulated
        drift.
        """
        if self.size < self.client.size:
            return _dot_products(inputs_NI, bias)

        checksum_N = inputs_NI @ _checksum_weights(inputs_NI.shape[1], inputs_NI.dtype, inputs_NI.device)
        if self.client.gram is None or not torch.equal(self.client.gram[1], checksum_N):
            self.client.gram = _dot_products(inputs_NI, bias), checksum_N
        return self.client.gram[0]


@dataclass(frozen=True, slots=True)
class Trained:
    """The outcome of one training, or the sum of several.

    Attributes:
        changes: Trained minus received values of the parameters and of BatchNorm's buffers, on the CPU. In a sum, they
            are weighted and float64.
        loss: The sum and the count of the training loss.
    """

    changes: Tensors
    loss: tuple[float, float]


class Trainer(Protocol):
    """A way to train many clients from the weights that the model has now."""

    def sum(self, trainings: Sequence[Training], weights: Sequence[int], assignment: Assignment) -> Trained:
        """Return the weighted sum of the trainings' outcomes, which is faster than `each`."""
        ...

    def each(self, trainings: Sequence[Training], assignment: Assignment) -> list[Trained]:
        """Return the outcome of each training."""
        ...


def draw_trainings(members: Sequence[Member], assignment: Assignment, *, needs_two_examples: bool) -> list[Training]:
    """Return each client's training in this round.

    Args:
        needs_two_examples: Whether BatchNorm can't train on a single example, so a last one joins the previous batch.

    Raises:
        Unsuited: A client can't have two examples in a batch.
    """
    sizes = {client.size for client in members}
    if needs_two_examples and 1 in (*sizes, assignment.train.batch_size):
        raise Unsuited("BatchNorm needs two examples at a time")
    epoch_by_size = {size: _epoch_batch_sizes(size, assignment, needs_two_examples) for size in sizes}
    return [_draw(client, epoch_by_size[client.size], assignment) for client in members]


def _dot_products(inputs_NI: Tensor, bias: bool) -> Tensor:
    gram_NN = inputs_NI @ inputs_NI.T
    return gram_NN.add_(1) if bias else gram_NN


@cache
def _checksum_weights(inputs: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    return 2 + torch.arange(inputs, dtype=dtype, device=device).cos()


def _epoch_batch_sizes(examples: int, assignment: Assignment, needs_two_examples: bool) -> tuple[int, ...]:
    """Return the size of each batch of an epoch, as the engine's `Schedule` has them."""
    batch_size = assignment.train.batch_size
    full_batches = assignment.train.batches_of(examples) - 1
    last = min(batch_size, examples - full_batches * batch_size)
    if needs_two_examples and last == 1:
        return (batch_size,) * (full_batches - 1) + (batch_size + 1,)
    is_filled = full_batches > 0 and last < MIN_PEOPLE and assignment.hides_rows_in_sum
    return (batch_size,) * full_batches + (batch_size if is_filled else last,)


def _draw(client: Member, epoch_sizes: tuple[int, ...], assignment: Assignment) -> Training:
    train = assignment.train
    batch_sizes = tuple(islice(cycle(epoch_sizes), train.steps)) if train.steps else epoch_sizes * train.epochs
    per_epoch = sum(epoch_sizes)
    total = sum(batch_sizes)

    min_rows = MIN_PEOPLE if assignment.hides_rows_in_sum else 0
    seed = seed_of_order(assignment.seed, train, min_rows)
    must_swap = sets_few_apart(client.size, train.batch_size, drops_last=train.drop_last, min_rows=min_rows)

    epoch_orders: list[Tensor] = []
    for epoch, start in enumerate(range(0, total, per_epoch)):
        epoch_order = order_of(seed, assignment.round, client.name, epoch, client.size, train)
        first = epoch_order[: epoch_sizes[0]]
        second = epoch_order[len(first) : len(first) + train.batch_size]
        length = min(per_epoch, total - start)
        if length > client.size:  # the last batch is filled with rows of the first
            epoch_order = torch.cat([epoch_order, epoch_order[client.size % train.batch_size : train.batch_size]])
        if must_swap:
            epoch_order = torch.cat(
                [swapped_tensor(first, second, min_rows, assignment.seed), epoch_order[len(first) :]]
            )
        epoch_orders.append(epoch_order if length == client.size else epoch_order[:length])
    order = epoch_orders[0] if len(epoch_orders) == 1 else torch.cat(epoch_orders)
    if not train.steps or total >= client.size or len(epoch_orders) > 1:
        return Training(client=client, rows=client.rows, size=client.size, order=order, batch_sizes=batch_sizes)

    # The round ends within the first epoch. Leave the other examples out, so that they cost nothing.
    rows = move(order, client.inputs.device) if client.rows is None else client.rows[order]
    return Training(client=client, rows=rows, size=total, order=torch.arange(total), batch_sizes=batch_sizes)
