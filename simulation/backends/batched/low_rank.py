"""Represents clients' copies of a linear layer as low-rank changes, which are exact for SGD.

After some steps, client k has W_k = a W + C_kᵀ H_k and b_k = a b + C_kᵀ 1. H_k (T, I) are the rows that its layer
received, C_k (T, O) coefficients computed from the gradients of its outputs. With plain SGD, a = 1 and C_k is -lr times
those gradients. Momentum, weight decay and the proximal term are linear, too, and update a and C by simple recursions.
So a step is one product with W for all clients and small ones with H_k and C_k. The sum of all changes in a round is
Σ C_kᵀ H_k, a single product. The result is exact, except for the order of float additions.

K = clients of a group, A = those still training, B = rows of one step, R = A · B, T = rows of a client's whole
training, N = examples of the largest client, I = inputs of the layer, O = its outputs
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from murmur.protocol.recipes.training import Train

from ..base import Unsuited
from .client_parameters import Sums
from .group import Buffers, Group, GroupStep
from .threads import by_clients


@dataclass(frozen=True, slots=True)
class Sgd:
    """The numeric settings of torch.optim.SGD and the proximal term."""

    lr: float
    momentum: float
    dampening: float
    decay: float
    nesterov: bool
    mu: float

    @staticmethod
    def of(train: Train, mu: float) -> Sgd | None:
        """Return the settings, or None for other optimizers and for gradient clipping, which are not linear."""
        if train.optimizer != "SGD" or train.clip_norm:
            return None
        options = train.optimizer_options
        momentum, dampening, decay = (
            float(options.get(name, 0.0)) for name in ("momentum", "dampening", "weight_decay")
        )
        return Sgd(train.lr, momentum, dampening, decay, bool(options.get("nesterov", False)), mu)


class _LowRank(ABC):
    """The part that both forms share: the SGD step on a and C, and the sum of the updates."""

    def __init__(self, name: str, layer: nn.Linear, sgd: Sgd, buffers: Buffers) -> None:
        self.name = name
        self._prefix = f"{name}." if name else ""  # the layer may be the whole model
        self.layer = layer
        self._sgd = sgd
        self._buffers = buffers
        # An empty input that requires a gradient, so that autograd calls backward even if the rows need none.
        self._anchor = torch.zeros(0, requires_grad=True, device=layer.weight.device)

    def _begin(self, clients: int, rows: int) -> None:
        """Reset this many clients to the version's weights, with zero coefficients for `rows` (T) rows each."""
        self.weight = self.layer.weight.detach()
        bias: Any = self.layer.bias  # torch's types omit that it may be None
        self.bias: Tensor | None = bias.detach() if bias is not None else None
        shape = clients, rows, self.layer.out_features
        self.coefficients_KTO = self._buffers.take(f"{self.name}.coefficients", shape, self.weight.dtype).zero_()
        self._momenta_KTO: Tensor | None = None
        self.scale = 1.0  # a, the factor of the version's weights; all active clients have the same
        self._scale_momentum = 0.0
        # Each client's a, which stays as it is after the client's last step.
        self._scale_K = torch.ones(clients, dtype=self.weight.dtype, device=self.weight.device)
        self.gradient_ABO: Tensor | None = None

    @abstractmethod
    def outputs(self, rows: Any) -> Tensor:
        """Return the layer's outputs for a step, (A, B, O), with each client's current weights."""

    @abstractmethod
    def backward(self, gradient_ABO: Tensor) -> Tensor:
        """Return the gradient of the layer's inputs, (A, B, I), given that of its outputs."""

    @abstractmethod
    def _add_at_step_rows(self, target_ATO: Tensor, gradient_ABO: Tensor, factor: float) -> None:
        """Add factor · gradient to the current step's rows of the coefficients or of their momenta."""

    @abstractmethod
    def _sum_outer_products(self, weighted_KTO: Tensor) -> Tensor:
        """Return Σ C_kᵀ H_k, (O, I), for these coefficients."""

    @abstractmethod
    def _input_rows(self) -> Tensor:
        """Return each client's H, (K, T, I)."""

    def step(self) -> None:
        """Take one SGD step on the weights a W + Cᵀ H, by updating the scale a and the coefficients C.

        SGD's direction is the loss's gradient + decay · weights + mu · (weights - W). Written in the same form as the
        weights, its scale is decay · a + mu · (a - 1). Its coefficients are (decay + mu) · C, plus the gradient of the
        outputs at this step's rows. Like torch.optim.SGD, this skips a layer without a gradient.
        """
        gradient_ABO = self.gradient_ABO
        self.gradient_ABO = None
        if gradient_ABO is None:
            return

        sgd = self._sgd
        active = len(gradient_ABO)
        coefficients_ATO = self.coefficients_KTO[:active]
        shrinkage = sgd.mu + sgd.decay
        scale_direction = sgd.mu * (self.scale - 1) + sgd.decay * self.scale
        if sgd.momentum:
            self._step_with_momentum(coefficients_ATO, gradient_ABO, shrinkage, scale_direction)
        else:
            if shrinkage:
                coefficients_ATO.mul_(1 - sgd.lr * shrinkage)
            self._add_at_step_rows(coefficients_ATO, gradient_ABO, -sgd.lr)
            self.scale -= sgd.lr * scale_direction

        if self.scale != 1:
            self._scale_K[:active] = self.scale

    def _step_with_momentum(
        self, coefficients_ATO: Tensor, gradient_ABO: Tensor, shrinkage: float, scale_direction: float
    ) -> None:
        """Apply the momentum rule of torch.optim.SGD to the coefficients and the scale, which each have a buffer.

        Args:
            gradient_ABO: The gradient of the layer's outputs in this step.
            shrinkage: Weight decay plus mu. The coefficients' direction is shrinkage · coefficients plus the gradient.
            scale_direction: The direction of the scale.
        """
        sgd = self._sgd
        direction_share = 1 - sgd.dampening
        if self._momenta_KTO is None:  # torch does not dampen the first step
            self._momenta_KTO = torch.zeros_like(self.coefficients_KTO)
            direction_share = 1.0

        # buffer = momentum · buffer + direction_share · direction
        momenta_ATO = self._momenta_KTO[: len(gradient_ABO)].mul_(sgd.momentum)
        if shrinkage:
            momenta_ATO.add_(coefficients_ATO, alpha=direction_share * shrinkage)
        self._add_at_step_rows(momenta_ATO, gradient_ABO, direction_share)
        self._scale_momentum = sgd.momentum * self._scale_momentum + direction_share * scale_direction

        if sgd.nesterov:  # weights -= lr · (direction + momentum · buffer)
            coefficients_ATO.mul_(1 - sgd.lr * shrinkage).add_(momenta_ATO, alpha=-sgd.lr * sgd.momentum)
            self._add_at_step_rows(coefficients_ATO, gradient_ABO, -sgd.lr)
            self.scale -= sgd.lr * (scale_direction + sgd.momentum * self._scale_momentum)
        else:  # weights -= lr · buffer
            coefficients_ATO.add_(momenta_ATO, alpha=-sgd.lr)
            self.scale -= sgd.lr * self._scale_momentum

    def changes(self) -> dict[str, Tensor]:
        """Return each client's update: (a - 1) W + Cᵀ H for the layer's weight, and (a - 1) b + Cᵀ 1 for its bias."""
        scale_change_K1 = (self._scale_K - 1)[:, None]
        weight_KOI = torch.bmm(self.coefficients_KTO.mT, self._input_rows())
        changes = {f"{self._prefix}weight": weight_KOI.addcmul_(scale_change_K1[:, :, None], self.weight)}
        if self.bias is not None:
            changes[f"{self._prefix}bias"] = self.coefficients_KTO.sum(1) + scale_change_K1 * self.bias
        return changes

    def finish(self, weights: Sequence[float], sums: Sums) -> None:
        """Add the weighted `changes` to the sums, without computing each of them. This overwrites the coefficients."""
        weight_K = torch.tensor(weights, dtype=self.weight.dtype, device=self.weight.device)
        weighted_KTO = self.coefficients_KTO.mul_(weight_K[:, None, None])
        scale_change = float(((self._scale_K.double() - 1) * weight_K.double()).sum())

        prefix = self._prefix
        sums[f"{prefix}weight"] += self._sum_outer_products(weighted_KTO)
        if scale_change:
            sums[f"{prefix}weight"] += scale_change * self.weight.double()
        if self.bias is not None:
            sums[f"{prefix}bias"] += weighted_KTO.sum((0, 1)) + scale_change * self.bias.double()


class LowRank(_LowRank):
    """A linear layer anywhere in a model; it records its input rows."""

    def begin(self, clients: int, rows: int) -> None:
        """Start a round, in which each client passes `rows` (T) rows through the layer."""
        self._begin(clients, rows)
        shape = clients, rows, self.layer.in_features
        self._rows_KTI = self._buffers.take(f"{self.name}.rows", shape, self.weight.dtype).zero_()
        self._rows_seen = 0  # by each client in earlier steps
        self._step_rows = 0  # of each client in the current step; 0 before its forward pass

    def __call__(self, rows_ABI: Tensor) -> Tensor:
        return _Apply.apply(rows_ABI, self._anchor, self)  # pyright: ignore[reportReturnType]: untyped in torch

    def outputs(self, rows: Tensor) -> Tensor:
        """Return each client's outputs x (a W + Cᵀ H)ᵀ + a b + 1ᵀ C for its rows x, and append these rows to H.

        They are computed as a (x Wᵀ + b) + (x Hᵀ + 1) C, without forming the client's weights.

        Raises:
            Unsuited: The layer has already been used in this step.
        """
        rows_ABI = rows
        if self._step_rows:
            raise Unsuited("a linear layer is used twice in one pass")
        active, self._step_rows, _ = rows_ABI.shape
        seen = self._rows_seen

        out_ABO = nn.functional.linear(rows_ABI, self.weight, self.bias)
        if self.scale != 1:
            out_ABO *= self.scale
        if seen:
            gram_ABT = torch.bmm(rows_ABI, self._rows_KTI[:active, :seen].mT)
            if self.bias is not None:
                gram_ABT += 1
            out_ABO.baddbmm_(gram_ABT, self.coefficients_KTO[:active, :seen])

        self._rows_KTI[:active, seen : seen + self._step_rows] = rows_ABI
        return out_ABO

    def backward(self, gradient_ABO: Tensor) -> Tensor:
        """Return the gradient of the inputs, g (a W + Cᵀ H) = a g W + (g Cᵀ) H, given the gradient g of the outputs."""
        active = len(gradient_ABO)
        rows_gradient_ABI = gradient_ABO @ self.weight
        if self.scale != 1:
            rows_gradient_ABI *= self.scale
        if self._rows_seen:
            projected_ABT = torch.bmm(gradient_ABO, self.coefficients_KTO[:active, : self._rows_seen].mT)
            rows_gradient_ABI.baddbmm_(projected_ABT, self._rows_KTI[:active, : self._rows_seen])
        return rows_gradient_ABI

    def step(self) -> None:
        super().step()
        self._rows_seen += self._step_rows
        self._step_rows = 0

    def _add_at_step_rows(self, target_ATO: Tensor, gradient_ABO: Tensor, factor: float) -> None:
        target_ATO[:, self._rows_seen : self._rows_seen + self._step_rows].add_(gradient_ABO, alpha=factor)

    def _sum_outer_products(self, weighted_KTO: Tensor) -> Tensor:
        return weighted_KTO.flatten(0, 1).T @ self._rows_KTI.flatten(0, 1)

    def _input_rows(self) -> Tensor:
        return self._rows_KTI


class FirstLayer(_LowRank):
    """The linear layer that takes the examples themselves, so its input rows are known before the round.

    Its outputs with the version's weights come from one product for all examples of a group. The effect of the steps
    comes from the products of a client's examples with each other, which are cached between rounds. T = N.
    """

    def begin(self, group: Group) -> None:
        """Start a group: compute the outputs of all its examples with the version's weights, and the Gram matrices."""
        self._group = group
        clients = len(group.members)
        examples = max(group.sizes)
        self._begin(clients, examples)

        shape = clients, examples, self.layer.out_features
        base_KNO = self._buffers.take(f"{self.name}.outputs", shape, self.weight.dtype)
        self._blocks = group.blocks  # the inputs, as one matrix or as one per client
        output_blocks = group.by_block(base_KNO)
        weight_IO = self.weight.T
        block_per_client = len(self._blocks) == clients
        has_bias = self.bias is not None
        grams = dict[int, Tensor]()

        def multiply_blocks(indices: range) -> None:
            for index in indices:
                torch.mm(self._blocks[index], weight_IO, out=output_blocks[index])
                if block_per_client:  # while the client's rows are in the processor's cache
                    grams[index] = group.trainings[index].gram_matrix(self._blocks[index], bias=has_bias)

        by_clients(len(self._blocks), multiply_blocks)
        if not block_per_client:
            for index, (training, inputs_NI) in enumerate(zip(group.trainings, self._input_rows(), strict=True)):
                grams[index] = training.gram_matrix(inputs_NI[: training.size], bias=has_bias)
        if self.bias is not None:
            base_KNO += self.bias

        # Both have K · N rows, so that a step's indices select from them.
        self._base_outputs = base_KNO.flatten(0, 1)
        self._gram = self._stack_gram_matrices([grams[index] for index in range(clients)], examples).flatten(0, 1)
        self._has_stepped = False

    def _stack_gram_matrices(self, grams: list[Tensor], examples: int) -> Tensor:
        """Return the clients' Gram matrices, padded to (K, N, N)."""
        gram_KNN = self._buffers.take(f"{self.name}.gram", (len(grams), examples, examples), self.weight.dtype)
        if min(self._group.sizes) == examples:
            return torch.stack(grams, out=gram_KNN)
        gram_KNN.zero_()
        for padded_NN, gram in zip(gram_KNN, grams, strict=True):
            padded_NN[: len(gram), : len(gram)] = gram
        return gram_KNN

    def __call__(self, step: GroupStep) -> Tensor:
        """Return the outputs for the step's examples, (R, O), as a part of autograd's graph."""
        out_ABO: Any = _Apply.apply(step, self._anchor, self)
        return out_ABO.flatten(0, 1)

    def outputs(self, rows: GroupStep) -> Tensor:
        """Return a · (outputs with the version's weights) + (rows of the Gram matrix) · C for the step's examples."""
        self._index_R = rows.index_R
        self._indices_are_distinct = rows.real_rows is None
        active = rows.active
        out_ABO = self._base_outputs.index_select(0, self._index_R).unflatten(0, (active, -1))
        if self.scale != 1:
            out_ABO *= self.scale
        if self._has_stepped:
            gram_ABN = self._gram.index_select(0, self._index_R).unflatten(0, (active, -1))
            out_ABO.baddbmm_(gram_ABN, self.coefficients_KTO[:active])
        return out_ABO

    def backward(self, gradient_ABO: Tensor) -> Tensor:
        raise AssertionError("examples need no gradient")

    def step(self) -> None:
        super().step()
        self._has_stepped = True

    def _add_at_step_rows(self, target_ATO: Tensor, gradient_ABO: Tensor, factor: float) -> None:
        target_rows = target_ATO.flatten(0, 1)
        gradient_RO = gradient_ABO.flatten(0, 1)
        if self._indices_are_distinct:  # four times as fast
            updated_RO = target_rows.index_select(0, self._index_R).add_(gradient_RO, alpha=factor)
            target_rows.index_copy_(0, self._index_R, updated_RO)
        else:
            target_rows.index_add_(0, self._index_R, gradient_RO, alpha=factor)

    def _sum_outer_products(self, weighted_KTO: Tensor) -> Tensor:
        """Return Σ C_kᵀ H_k, (O, I). Each thread sums some blocks, and their sums are added in a fixed order."""
        coefficient_blocks = self._group.by_block(weighted_KTO)
        thread_sums = dict[int, Tensor]()  # by the index of the thread's first block

        def sum_blocks(indices: range) -> None:
            sum_OI = torch.zeros_like(self.weight)
            thread_sums[indices.start] = sum_OI
            for index in indices:
                sum_OI.addmm_(coefficient_blocks[index].T, self._blocks[index])

        by_clients(len(self._blocks), sum_blocks)
        return torch.stack([thread_sums[first] for first in sorted(thread_sums)]).sum(0)

    def _input_rows(self) -> Tensor:
        return self._group.inputs_KN.flatten(2)


class _Apply(torch.autograd.Function):
    """A low-rank layer as an autograd function; the layer stores the gradient of its outputs."""

    @staticmethod
    def forward(ctx: Any, rows: Any, anchor: Tensor, layer: _LowRank) -> Tensor:
        ctx.layer = layer
        return layer.outputs(rows)

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> tuple[Tensor | None, None, None]:
        gradient_ABO = gradients[0]
        ctx.layer.gradient_ABO = gradient_ABO
        rows_gradient = ctx.layer.backward(gradient_ABO) if ctx.needs_input_grad[0] else None
        return rows_gradient, None, None
