"""Runs the first convolutions of a sequential model client by client, in parallel on torch's threads.

One client's activations stay in a core's cache from layer to layer; those of all clients would not fit.
A = clients still training, B = rows of one step, R = A · B
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn

from .threads import by_clients

CHANNELS_LAST = torch.channels_last  # the fastest format for oneDNN; max_pool2d is ten times as fast

Layer = Callable[..., Tensor]  # takes rows and weights; called by several threads


class ConvPrefix(nn.Module):
    """The first layers of a model, run with each client's own weights. Their input gets no gradient."""

    def __init__(
        self,
        layers: Sequence[tuple[Layer, tuple[str, ...]]],
        get_weights: Callable[[], tuple[int, Mapping[str, Tensor]]],
    ) -> None:
        """Combine layers into one module.

        Args:
            layers: Each layer with the names of the weights that it takes after the rows.
            get_weights: Returns the current number of active clients, and their stacked weights by name.
        """
        super().__init__()
        self._layers = layers
        self._get_weights = get_weights

    def forward(self, rows_R: Tensor) -> Tensor:
        active, stacked_by_name = self._get_weights()
        stacked_weights = [stacked_by_name[name] for _, names in self._layers for name in names]
        return _Apply.apply(self, active, rows_R, *stacked_weights)  # pyright: ignore[reportReturnType]: untyped in torch

    def forward_client(self, rows_B: Tensor, weights: Sequence[Tensor]) -> Tensor:
        """Return the layers' output for one client, given its weights in the order in which the layers take them."""
        remaining_weights = iter(weights)
        for layer, names in self._layers:
            rows_B = layer(rows_B, *islice(remaining_weights, len(names)))
        return rows_B


class _Apply(torch.autograd.Function):
    """A `ConvPrefix` as an autograd function. Each client has its own graph, which only its thread uses."""

    @staticmethod
    def forward(ctx: Any, prefix: ConvPrefix, active: int, rows_R: Tensor, *stacked_weights: Tensor) -> Tensor:
        """Run the layers for each client with its slice of the stacked weights, and concatenate the outputs."""
        rows_AB = rows_R.unflatten(0, (active, -1))
        # Each client's output and the weights that it came from. The threads replace these placeholders.
        graphs: list[tuple[Tensor, list[Tensor]]] = [(rows_R, [])] * active

        def run_clients(clients: range) -> None:
            for k in clients:
                weights = [_to_channels_last(weight_A[k].detach()).requires_grad_() for weight_A in stacked_weights]
                with torch.enable_grad():
                    graphs[k] = prefix.forward_client(_to_channels_last(rows_AB[k]), weights), weights

        by_clients(active, run_clients)  # in parallel threads, each with a range of the clients
        ctx.graphs = graphs
        ctx.stacked_weights = stacked_weights
        return torch.cat([output.detach() for output, _ in graphs])

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> tuple[Tensor | None, ...]:
        """Differentiate each client's graph in parallel, and return the stacked gradients of the weights."""
        graphs: list[tuple[Tensor, list[Tensor]]] = ctx.graphs
        stacked_gradients = [torch.empty_like(weight_A) for weight_A in ctx.stacked_weights]
        output_gradient_AB = gradients[0].unflatten(0, (len(graphs), -1))

        def run_clients(clients: range) -> None:
            for k in clients:
                output, weights = graphs[k]
                client_gradients = torch.autograd.grad(output, weights, output_gradient_AB[k])
                for gradient_A, gradient in zip(stacked_gradients, client_gradients, strict=True):
                    gradient_A[k] = gradient
                del client_gradients  # free them before the next client allocates its own

        by_clients(len(graphs), run_clients)
        del ctx.graphs
        return None, None, None, *stacked_gradients  # prefix, active and rows_R have no gradient


def _to_channels_last(tensor: Tensor) -> Tensor:
    """Convert a 4-D tensor to channels-last, and return others as they are.

    With a single channel, only the strides differ between the formats, so they are set explicitly.
    """
    if tensor.ndim != 4:
        return tensor
    _, channels, height, width = tensor.shape
    strides = channels * height * width, 1, channels * width, channels
    return tensor.contiguous(memory_format=CHANNELS_LAST).as_strided(tensor.shape, strides)
