"""Activation checkpointing: a block's activations are computed again in the backward pass instead of being stored."""

from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from .batch_norm import batch_norms, keeping_statistics
from .in_place import needs_copy


def checkpoint_activations(block: nn.Module) -> None:
    """Recompute the block's activations in the backward pass. Call it inside `in_place.wrapping`."""
    forward = block.forward
    norms = batch_norms(block)

    def checkpointed_forward(*args: Any, **kwargs: Any) -> Any:
        if not torch.is_grad_enabled():
            return forward(*args, **kwargs)
        if needs_copy(args):  # the checkpoint keeps it, and the caller may change it
            args = (args[0].clone(), *args[1:])
        function = _counting_once(forward, norms) if norms else forward
        return checkpoint(function, *args, use_reentrant=False, **kwargs)

    block.forward = checkpointed_forward


def _counting_once(forward: Callable[..., Any], norms: list[nn.Module]) -> Callable[..., Any]:
    """Return a forward function of which only the first call changes the running statistics of these layers."""
    has_run = False

    def run(*args: Any, **kwargs: Any) -> Any:
        nonlocal has_run
        if has_run:
            with keeping_statistics(norms):
                return forward(*args, **kwargs)
        has_run = True
        return forward(*args, **kwargs)

    return run
