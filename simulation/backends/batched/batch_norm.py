"""BatchNorm for clients that are trained together: each has its own batches and running statistics.

A = clients still training, B = rows of one client in a step, R = A · B, C = channels
"""

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from itertools import groupby
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from murmur.protocol.recipes.training import Train
from murmur.protocol.tensors import Layout

from ..base import Unsuited

BATCH_NORMS = nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d
_ANY_BATCH_NORM = nn.modules.batchnorm._BatchNorm  # pyright: ignore[reportPrivateUsage]: its public kinds are many


def batch_norms(module: nn.Module) -> dict[str, Any]:
    """Return the model's BatchNorm layers of any kind, by path."""
    return {path: layer for path, layer in module.named_modules() if isinstance(layer, _ANY_BATCH_NORM)}


def statistics_of(module: nn.Module) -> dict[str, Tensor]:
    """Return the buffers of the model's BatchNorm layers, by their names in the model."""
    layers = batch_norms(module).items()
    return {name: buffer for path, layer in layers for name, buffer in layer.named_buffers(path)}


def check_batch_norms(module: nn.Module, layout: Layout, train: Train) -> None:
    """Raise Unsuited unless each BatchNorm is torch's own, gets whole batches, and sends its moving averages."""
    for path, layer in batch_norms(module).items():
        if type(layer) not in BATCH_NORMS:
            raise Unsuited(f"{path!r} is a {type(layer).__name__}, not torch's own BatchNorm")
        if layer.momentum is None or not layer.track_running_stats:
            raise Unsuited(f"the BatchNorm {path!r} has no moving averages")
        if train.micro_batch:
            raise Unsuited("BatchNorm normalizes each micro-batch (train.micro_batch)")
    if not statistics_of(module).keys() <= layout.buffers:
        raise Unsuited("a BatchNorm is frozen")


@contextmanager
def without_running_statistics(module: nn.Module) -> Generator[None]:
    """Keep training passes in the block from changing BatchNorm's buffers, in a model that passed the check."""
    layers = batch_norms(module).values()
    try:
        for layer in layers:
            layer.track_running_stats = False
        yield
    finally:
        for layer in layers:
            layer.track_running_stats = True


def normalize_by_client(
    rows_R: Tensor, sizes: Sequence[int], tensors: Sequence[Tensor | None], *, momentum: float, eps: float
) -> Tensor:
    """Normalize each client's real rows, and update its running statistics. Padding becomes zero.

    Args:
        sizes: The number of real examples in each active client's batch.
        tensors: The clients' running means, running variances, weights and biases, each with a row per client.

    Raises:
        Unsuited: The rows are not examples, so padding can't be told from them.
    """
    width = max(sizes)
    if len(rows_R) != len(sizes) * width:
        raise Unsuited("BatchNorm gets other rows than the examples")

    # Neighbors with equal batch sizes share a call, in which each has its own channels.
    runs = [(size, len([*clients])) for size, clients in groupby(sizes)]
    rows_by_run = rows_R.unflatten(0, (len(sizes), width)).split([count for _, count in runs])
    outputs: list[Tensor] = []
    first = 0
    for (size, count), rows_AB in zip(runs, rows_by_run, strict=True):
        side_by_side = rows_AB[:, :size].transpose(0, 1).flatten(1, 2)  # (B, A · C, …)
        flat = [None if tensor is None else tensor[first : first + count].flatten() for tensor in tensors]
        mean, variance, weight, bias = flat
        out = functional.batch_norm(_without_layout(side_by_side), mean, variance, weight, bias, True, momentum, eps)

        out_AB = out.view_as(side_by_side).unflatten(1, (count, -1)).transpose(0, 1)
        outputs.append(torch.cat([out_AB, torch.zeros_like(rows_AB[:, size:])], 1))
        first += count
    return torch.cat(outputs).flatten(0, 1)


def _without_layout(images: Tensor) -> Tensor:
    """Return images with an axis of length 1 as (B, C, pixels), and others unchanged.

    Views may give such an axis any stride. Torch then mistakes channels-last images or their gradient for ordinary
    ones, and its BatchNorm on a CPU returns wrong gradients. Three axes have no channels-last layout.
    """
    return images.flatten(2) if images.ndim > 3 and 1 in images.shape else images
