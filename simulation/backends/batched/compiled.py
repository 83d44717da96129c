"""Trains small networks in compiled code, if numba is installed. One call trains many clients for a round.

P = all parameters of the model, layer by layer; K = clients; N = examples of a client; I = inputs of the first layer;
O = its outputs
"""

from collections.abc import Sequence
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from murmur.protocol.messages import Assignment
from murmur.protocol.recipe import Recipe

from .examples import Member
from .kernels.table import LINEAR, Client, as_table
from .losses import is_cross_entropy
from .low_rank import Sgd
from .network import Network, Shape
from .numba_available import can_use_kernels
from .threads import by_clients
from .trainings import Tensors, Trained, Training

Array = np.ndarray[Any, Any]
# Clients in low-rank form per call of the kernel, because switching between BLAS and other code costs time.
TOGETHER = 32
MAX_IMAGE_WORKSPACE = 1 << 23  # numbers; with more, the images of a step do not stay in the processor's cache


def prefers_low_rank(training: Training, inputs: int, outputs: int) -> bool:
    """Return whether a client has so few examples that the low-rank form of the first layer is faster than a copy.

    This compares the multiplications. A copy needs a forward and a backward pass for each example of each step. The
    low-rank form needs both once for each example, which BLAS computes twice as fast, plus products with the client's
    other examples and their coefficients.

    Args:
        inputs: The first layer's number of inputs.
        outputs: Its number of outputs.
    """
    examples = training.size
    uses = len(training.order)
    products_if_copied = 2 * uses * inputs * outputs
    products_if_low_rank = examples * (inputs * outputs + examples * inputs + uses * outputs)
    return examples <= inputs and products_if_low_rank < products_if_copied


class Compiled:
    """A `Trainer` for a `Network` whose clients train with SGD and cross-entropy. Threads share the clients."""

    def __init__(self, network: Network, sgd: Sgd, example: Shape) -> None:
        self._network = network
        self._sgd = sgd
        self._example = example
        self._dtype = network.tensors[network.first_names[0]].dtype

    @staticmethod
    def of(module: nn.Module, example: Shape, recipe: Recipe, device: torch.device) -> Compiled | None:
        """Return a trainer for the module and examples of this shape, or None if they are unsupported.

        Training must use SGD on a CPU, without Nesterov momentum, dampening or clipping, and numba must be installed.
        """
        sgd = Sgd.of(recipe.train, recipe.strategy.mu)  # None for other optimizers, and with gradient clipping
        if device.type != "cpu" or sgd is None or sgd.nesterov or sgd.dampening:
            return None

        network = Network.of(module, example)
        if network is None:
            return None
        if network.image_layers and network.arrange(recipe.train.batch_size).workspace > MAX_IMAGE_WORKSPACE:
            return None
        return Compiled(network, sgd, example) if can_use_kernels("kernels.network") else None

    def suits(self, client: Member) -> bool:
        """Return whether the compiled code supports the client's data and loss.

        The kernel reads raw memory without bounds checks, so types, layout and class numbers must all be right.
        """
        if client.suits_kernel is None:
            inputs = client.inputs
            labels = client.targets
            client.suits_kernel = (
                inputs.dtype == self._dtype
                and inputs.is_contiguous()
                and inputs.shape[1:] == self._example
                and labels.dtype == torch.int64
                and labels.is_contiguous()
                and labels.shape == inputs.shape[:1]
                and all(0 <= int(extreme) < self._network.layers[-1].outputs for extreme in labels.aminmax())
                and client.counts_examples  # its loss is divided by the number of examples
                and is_cross_entropy(client.objective.total)
            )
        return client.suits_kernel

    def sum(self, trainings: Sequence[Training], weights: Sequence[int], assignment: Assignment) -> Trained:
        """Train clients that `suits` has accepted and that have no correction."""
        outcomes_by_thread = dict[int, list[Trained]]()  # by the index of the thread's first client

        def train_part(part: range) -> None:
            outcomes = outcomes_by_thread[part.start] = []
            for kernel, indices in self._kernels(trainings, part):
                outcomes.append(kernel.train([trainings[k] for k in indices], [weights[k] for k in indices]))

        by_clients(len(trainings), train_part)

        # The parts are added in a fixed order.
        first, *others = chain.from_iterable(outcomes_by_thread[start] for start in sorted(outcomes_by_thread))
        loss_sum, loss_count = first.loss
        changes = {name: change.double() for name, change in first.changes.items()}
        for outcome in others:
            loss_sum += outcome.loss[0]
            loss_count += outcome.loss[1]
            for name, change in outcome.changes.items():
                changes[name] += change
        return Trained(changes, (loss_sum, loss_count))

    def each(self, trainings: Sequence[Training], assignment: Assignment) -> list[Trained]:
        """Train clients that `suits` has accepted."""
        outcomes = dict[int, Trained]()

        def train_part(part: range) -> None:
            for kernel, indices in self._kernels(trainings, part):
                for k in indices:
                    outcomes[k] = kernel.train_one(trainings[k])

        by_clients(len(trainings), train_part)
        return [outcomes[k] for k in range(len(trainings))]

    def _kernels(self, trainings: Sequence[Training], part: range) -> list[tuple[_Kernel, list[int]]]:
        """Divide a part of the trainings by the form of their first layer. Return a kernel and the indices of each."""
        first = self._network.layers[0]
        indices_by_form: dict[bool, list[int]] = {}
        for k in part:
            can_be_low_rank = first.kind == LINEAR and trainings[k].correction is None
            is_low_rank = can_be_low_rank and prefers_low_rank(trainings[k], first.inputs, first.outputs)
            indices_by_form.setdefault(is_low_rank, []).append(k)

        return [
            (_Kernel(self._network, self._sgd, [trainings[k] for k in indices], is_low_rank=is_low_rank), indices)
            for is_low_rank, indices in indices_by_form.items()
        ]


class _Kernel:
    """The compiled code with its memory, for one thread and one form of the first layer."""

    def __init__(self, network: Network, sgd: Sgd, trainings: Sequence[Training], *, is_low_rank: bool) -> None:
        """Copy the network's current weights, and allocate enough memory for any of these trainings."""
        self._network = network
        self._sgd = sgd
        self._is_low_rank = is_low_rank
        batch_size = max(training.width for training in trainings)
        coefficient_rows = max(training.size for training in trainings) if is_low_rank else 0
        self._places = places = network.arrange(batch_size, coefficient_rows)
        self._layers = as_table(places.layers)

        self._first_weight = network.tensors[network.first_names[0]]
        self._start_P = self._flatten(network.tensors)
        if is_low_rank:
            self._start_P[places.layers[0].bias] = 1  # the scale
        velocity = places.parameters if sgd.momentum else 0
        lengths = places.parameters, velocity, places.workspace, places.gradient, places.gradient
        self._memory = tuple(self._first_weight.new_empty(length).numpy() for length in lengths)  # torch aligns them

    def train_one(self, training: Training) -> Trained:
        """Return one training's outcome in the model's type. It needs no sum: the parameters stay in memory."""
        incomplete = self._train([training], [1], total_P=np.empty(0))
        params_P = self._memory[0]
        summed = self._places.summed
        change_P = params_P[:summed] - self._start_P[:summed]
        return self._complete(incomplete, change_P, training.steps)

    def train(self, trainings: Sequence[Training], weights: Sequence[int]) -> Trained:
        """Return the weighted sum of these trainings' outcomes. Only a single training may have a correction."""
        total_P = np.zeros(self._places.summed)
        incomplete = self._train(trainings, weights, total_P)
        weighted_steps = sum(weight * training.steps for weight, training in zip(weights, trainings, strict=True))
        return self._complete(incomplete, total_P, weighted_steps)

    def _train(self, trainings: Sequence[Training], weights: Sequence[int], total_P: Array) -> Trained:
        """Train the clients. Return their loss and, for a first layer in low-rank form, Σ weight · Cᵀ X."""
        changes: Tensors = {}
        if self._is_low_rank:
            loss, changes = self._train_low_rank(trainings, weights, total_P)
        else:
            loss = self._train_copies(trainings, weights, total_P)
        return Trained(changes, (loss, float(sum(len(training.order) for training in trainings))))

    def _complete(self, incomplete: Trained, change_P: Array, steps: int) -> Trained:
        """Return the result of `_train` with the changes of the flat parameters and of the counters of steps."""
        changes = incomplete.changes
        scale_change = float(change_P[self._places.layers[0].bias]) if self._is_low_rank else 0.0  # Σ weight · (a - 1)
        if scale_change:
            for name, change in changes.items():
                change.add_(self._network.tensors[name], alpha=scale_change)

        for name, span in self._places.spans.items():
            changes[name] = torch.from_numpy(change_P[span]).view(self._network.tensors[name].shape)
        for name in self._network.counters:
            changes[name] = torch.tensor(steps, dtype=torch.float64)
        return Trained(changes, incomplete.loss)

    def _flatten(self, tensors: Any) -> Array:
        """Return the flat parameters that have these tensors in their places, and zeros elsewhere."""
        flat_P = self._first_weight.new_zeros(self._places.parameters)
        for name, span in self._places.spans.items():
            if name in tensors:
                flat_P[span] = tensors[name].flatten()
        return flat_P.numpy()

    def _train_copies(self, trainings: Sequence[Training], weights: Sequence[int], total_P: Array) -> float:
        """Train each client on a copy of all weights. Its examples are read where they are."""
        clients: list[Client] = []
        orders: list[Tensor] = []
        for training in trainings:
            inputs = training.client.inputs
            clients.append(Client(inputs.data_ptr(), training.client.targets.data_ptr(), len(inputs), training.steps))
            orders.append(training.order if training.rows is None else training.rows[training.order])
        return self._run(trainings, clients, orders, weights, total_P)

    def _train_low_rank(
        self, trainings: Sequence[Training], weights: Sequence[int], total_P: Array
    ) -> tuple[float, Tensors]:
        """Train the clients without copying the first layer, as `FirstLayer` does.

        A client's first layer is a W + Cᵀ X, with the version's weights W, a scale a, the client's inputs X (N, I) and
        coefficients C (N, O). The kernel trains a, C and the other layers. Torch computes all products with X.

        Returns:
            The sum of the losses, and the weighted sum of the first layer's changes without those of its scale.
        """
        weight_OI, *biases = (self._network.tensors[name] for name in self._network.first_names)
        sum_OI = torch.zeros_like(weight_OI)  # Σ weight · Cᵀ X
        sum_O = weight_OI.new_zeros(len(weight_OI))  # Σ weight · Cᵀ 1
        loss = 0.0
        for first in range(0, len(trainings), TOGETHER):
            chunk = trainings[first : first + TOGETHER]
            clients: list[Client] = []
            tensors: list[tuple[Tensor, Tensor, Tensor, Tensor]] = []  # they must outlive the kernel's call
            for training in chunk:
                inputs_NI = training.inputs.flatten(1)
                out_NO = nn.functional.linear(inputs_NI, weight_OI, *biases)
                target_N = training.targets
                gram_NN = training.gram_matrix(inputs_NI, bias=bool(biases))
                tensors.append((inputs_NI, out_NO, target_N, gram_NN))
                addresses = out_NO.data_ptr(), target_N.data_ptr()
                clients.append(Client(*addresses, training.size, training.steps, gram_NN.data_ptr()))
            orders = [training.order for training in chunk]
            loss += self._run(chunk, clients, orders, weights[first : first + TOGETHER], total_P)

            # The kernel has overwritten each client's outputs with its weight times C.
            for inputs_NI, coefficient_NO, _, _ in tensors:
                sum_OI.addmm_(coefficient_NO.T, inputs_NI)
                sum_O += coefficient_NO.sum(0)

        return loss, dict(zip(self._network.first_names, (sum_OI, sum_O), strict=False))

    def _run(
        self,
        trainings: Sequence[Training],
        clients: list[Client],
        orders: list[Tensor],
        weights: Sequence[int],
        total_P: Array,
    ) -> float:
        """Train the clients, add their weighted changes to `total_P`, and return the sum of their losses.

        This is one call for all of them, because acquiring the GIL after each would take as long as its training.
        """
        from .kernels.network import train

        correction = trainings[0].correction
        assert correction is None or len(trainings) == 1, "each client has another correction"
        return train(
            self._layers,
            self._network.image_layers or None,
            as_table(clients),
            torch.cat(orders).numpy(),
            np.fromiter(chain.from_iterable(training.batch_sizes for training in trainings), np.int64),
            np.array(weights, np.float64),
            self._start_P,
            self._flatten(correction) if correction else self._start_P[:0],
            (self._sgd.lr, self._sgd.momentum, self._sgd.decay, self._sgd.mu),
            self._memory,
            total_P,
        )
