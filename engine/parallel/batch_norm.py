"""Keeps BatchNorm from counting what only a parallel plan computes: a repeated pass, or a pipeline's padding."""

from collections.abc import Callable
from contextlib import AbstractContextManager

import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from ..compute.micro_batch import MicroBatch
from ..compute.snapshot import Snapshot
from ..compute.undo import untraced


def batch_norms(module: nn.Module) -> list[nn.Module]:
    """Return the module's layers with statistics over the examples of a batch."""
    batch_norm = nn.modules.batchnorm._BatchNorm  # pyright: ignore[reportPrivateUsage]: all its kinds
    return [layer for layer in module.modules() if isinstance(layer, batch_norm)]


def keeping_statistics(layers: list[nn.Module]) -> AbstractContextManager[None]:
    """Return a context after which these layers have their current running statistics again."""
    return untraced(Snapshot((buffer for layer in layers for buffer in layer.buffers()), on_cpu=False))


def ignore_padding(layer: nn.Module, current: Callable[[], MicroBatch | None]) -> None:
    """Let a BatchNorm take its statistics only from the real examples of the `current` micro-batch."""
    forward = layer.forward

    def forward_without_padding(inputs: Tensor) -> Tensor:
        micro_batch = current()
        if not layer.training or micro_batch is None or micro_batch.counted == micro_batch.examples:
            return forward(inputs)
        if not micro_batch.counted:
            with keeping_statistics([layer]):
                return forward(inputs)
        if len(inputs) != micro_batch.examples:
            raise OperatorError(
                "parallel.pipeline pads the last batch of an epoch, and can't hide that from a BatchNorm whose rows "
                "are not the examples: set train.drop_last = true, or use parallel.shard"
            ).without_data()

        real = inputs[: micro_batch.counted]
        if real[:, 0].numel() == 1:  # one value has no variance, so the running statistics are used
            try:
                layer.eval()
                return forward(inputs)
            finally:
                layer.train()

        output = forward(real)
        padding = output[-1:].detach().expand_as(inputs[micro_batch.counted :])
        return torch.cat([output, padding])

    layer.forward = forward_without_padding
