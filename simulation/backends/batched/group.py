"""Stacks the data and the batches of clients that are trained in one computation.

K = clients of a group, most steps first; A = those still training; S = steps; B = rows of one client in a step;
R = A · B; N = examples of a client (in a group, of the largest); I = numbers in an example's input
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from murmur.engine.compute.devices import CPU, move

from ..base import Unsuited
from .trainings import Training

MIN_FILL = 0.8  # minimum share of K · N that are real examples; below, the cost of padding exceeds the benefit


@dataclass(frozen=True, kw_only=True, slots=True)
class GroupStep:
    """One optimizer step of a group. Its R rows are B for each active client, client after client.

    Attributes:
        number: The step's position in the round, from 0.
        active: The number of clients that take the step. They are the first of the group.
        index_R: Each row's index in the group's K · N stacked examples, int64. Short batches repeat an example.
        target_R: Each row's target.
        sizes: The number of real examples in each active client's batch.
        real_rows: The indices of the rows that are not padding; None if there is no padding.
    """

    number: int
    active: int
    index_R: Tensor
    target_R: Tensor
    sizes: tuple[int, ...]
    real_rows: Tensor | None


class Group:
    """Clients that are trained together in one round. Iterating over it yields their steps.

    Attributes:
        trainings: The clients' trainings, most examples first.
        members: Their clients.
        sizes: Their numbers of examples.
        sizes_SK: The number of examples in each step of each client, on the CPU; 0 after the client's last step.
        index_SKB: The indices of each step's examples in the K · N rows of `inputs_KN`. Short batches are filled with
            the client's first example.
        target_SKB: The targets of these examples.
        loss_verified: Whether every client's own loss is known to agree with the joint loss.
    """

    def __init__(self, trainings: Sequence[Training], *, round: int, buffers: Buffers, device: torch.device) -> None:
        """Stack the batches of trainings that are sorted by size, the largest first, and look up their targets.

        The stacked data is stored in `buffers`, so it is only valid until the next group is created with them.
        """
        self.trainings = trainings
        self.members = [training.client for training in trainings]
        self.sizes = [training.size for training in trainings]
        self.device = device
        self.round = round
        self._buffers = buffers

        sizes_KS = np.zeros((len(trainings), trainings[0].steps), np.int64)
        for sizes_S, training in zip(sizes_KS, trainings, strict=True):
            sizes_S[: training.steps] = training.batch_sizes
        self.sizes_SK = torch.from_numpy(sizes_KS).T
        self.index_SKB = move(self._lay_out_batches(sizes_KS).transpose(0, 1).contiguous(), device)

        self.loss_verified = all(client.loss_verified for client in self.members)
        target_KN = self._stack("targets", [client.targets for client in self.members])
        self.target_SKB = target_KN.flatten(0, 1)[self.index_SKB]

        # Decide whether `blocks` is one padded copy of all inputs, or one matrix per client. Torch divides one large
        # product among its threads; with a single thread, a copy has no benefit.
        has_little_padding = sum(self.sizes) > MIN_FILL * len(self.sizes) * self.sizes[0]
        self._single_block = device.type != "cpu" or (has_little_padding and torch.get_num_threads() > 1)

    @cached_property
    def inputs_KN(self) -> Tensor:
        """The clients' inputs, (K, N, …), each client's padded to N with zeros. They are stacked on first use."""
        return self._stack("inputs", [client.inputs for client in self.members])

    @property
    def blocks(self) -> list[Tensor]:
        """The flattened inputs as matrices with I columns: one of K · N rows, or one per client.

        The blocks of single clients have no padding, and are not copied if possible.
        """
        if self._single_block:
            return [self.inputs_KN.flatten(2).flatten(0, 1)]
        if all(training.rows is None for training in self.trainings):
            return [client.inputs.flatten(1) for client in self.members]
        return self.by_block(self.inputs_KN.flatten(2))

    def by_block(self, values_KN: Tensor) -> list[Tensor]:
        """Return views of a (K, N, …) tensor whose rows match those of `blocks`."""
        if self._single_block:
            return [values_KN.flatten(0, 1)]
        return [
            values_N[:size] if size < len(values_N) else values_N
            for values_N, size in zip(values_KN.unbind(), self.sizes, strict=True)
        ]

    def _stack(self, name: str, tensors: list[Tensor]) -> Tensor:
        """Return the rows that the clients read of their tensors, stacked as (K, N, …) and padded with zeros.

        Raises:
            Unsuited: They differ in type or shape, so that copying would convert them.
        """
        if len({(tensor.dtype, tensor.shape[1:]) for tensor in tensors}) > 1:
            raise Unsuited(f"the clients' {name} differ in their type or shape")

        largest = self.sizes[0]
        stacked_KN = self._buffers.take(name, (len(tensors), largest, *tensors[0].shape[1:]), tensors[0].dtype)
        if self.sizes[-1] == largest and all(training.rows is None for training in self.trainings):
            return torch.stack(tensors, out=stacked_KN)

        for stacked_N, training, tensor in zip(stacked_KN, self.trainings, tensors, strict=True):
            stacked_N[: training.size] = tensor if training.rows is None else tensor.index_select(0, training.rows)
            stacked_N[training.size :] = 0
        return stacked_KN

    def _lay_out_batches(self, sizes_KS: np.ndarray[tuple[int, ...], np.dtype[np.int64]]) -> Tensor:
        """Return the indices of each step's examples in the group's K · N stacked examples, as (K, S, B).

        Short batches, and the steps after a client's last one, are filled with that client's first example.
        """
        is_real_KSB = np.arange(sizes_KS.max()) < sizes_KS[:, :, None]
        index_KSB = np.zeros(is_real_KSB.shape, np.int64)
        index_KSB[is_real_KSB] = torch.cat([training.order for training in self.trainings]).numpy()

        # In the stacked data, the examples of client k start at k · N.
        index_KSB += self.sizes[0] * np.arange(len(self.sizes))[:, None, None]
        return torch.from_numpy(index_KSB)

    def __iter__(self) -> Iterator[GroupStep]:
        """Yield the steps of the round, each for the clients that still train and as wide as their largest batch.

        The clients with the most steps come first, so the active ones are always the first of the group.
        """
        for step, sizes_K in enumerate(self.sizes_SK.tolist()):
            sizes = tuple(filter(None, sizes_K))
            active = len(sizes)
            width = max(sizes)
            index_R = self.index_SKB[step, :active, :width].flatten(0, 1)
            target_R = self.target_SKB[step, :active, :width].flatten(0, 1)

            real_rows = None
            if min(sizes) < width:
                is_real_AB = torch.arange(width) < torch.tensor(sizes)[:, None]
                real_rows = move(is_real_AB.reshape(-1).nonzero().squeeze(1), self.device)
            yield GroupStep(
                number=step, active=active, index_R=index_R, target_R=target_R, sizes=sizes, real_rows=real_rows
            )

    def cpu_targets(self, step: GroupStep) -> list[Tensor]:
        """Return each active client's targets in a step, without padding. Only the first call waits for a GPU."""
        target_KB = self._cpu_target_SKB[step.number]
        return [target_B[:size] for target_B, size in zip(target_KB, step.sizes, strict=False)]

    @cached_property
    def _cpu_target_SKB(self) -> Tensor:
        return move(self.target_SKB, CPU)


class Buffers:
    """Memory that is reused between groups, because new pages cost as much time as filling them."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._by_name: dict[str, Tensor] = {}

    def take(self, name: str, shape: tuple[int, ...], dtype: torch.dtype) -> Tensor:
        """Return a tensor with arbitrary contents. The same name gives the same memory while size and dtype fit."""
        size = torch.Size(shape).numel()
        buffer = self._by_name.get(name)
        if buffer is None or buffer.numel() < size or buffer.dtype != dtype:
            self._by_name.pop(name, None)
            buffer = self._by_name[name] = torch.zeros(size, dtype=dtype, device=self._device)
        return buffer[:size].view(shape)
