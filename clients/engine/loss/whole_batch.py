"""Computes a loss that depends on all examples of a batch together, over micro-batches and ranks.

piece ── output ──┐                                  ┌── gradient of its output ── backward through its own piece
piece ── output ──┼── the batch's one loss, backward ┤
other ranks ──────┘                                  └── …

With several pieces, outputs are computed twice, first without gradients, so that the memory is that of one piece.
Source: Gao et al. 2021, "Scaling Deep Contrastive Learning Batch Size under Memory Limited Setup", arXiv:2101.06983.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor
from torch.utils import _pytree  # pyright: ignore[reportPrivateUsage]: torch's own public functions are built on it

from murmur.protocol.errors import OperatorError

from ..data.batches import copied, move
from ..parallel.gather import gather
from ..parallel.ranks import Ranks
from ..randomness import derive_seed, seeded
from ..training.training_step import Piece

Pair = tuple[Any, Any]  # output and target


def backward(
    batch: Sequence[Piece],
    model: Callable[[Any], Any],
    plain: Callable[[Any], Any],
    buffers: Iterable[Tensor],
    loss: Callable[[Any, Any], Tensor],
    differentiate: Callable[[Tensor], None],
    exchange: Callable[[bool], AbstractContextManager[None]],
    ranks: Ranks,
) -> Tensor:
    """Add the gradients of the whole batch's loss to the model's; returns the loss, 0 on a rank without examples.

    plain: the model without gradient exchange. differentiate: runs the backward pass from the loss. exchange: context
    for the passes of a piece; True for the last one. ranks: that share the batch.
    """
    device = ranks.device
    several = len(batch) > 1
    inputs = [move(piece.inputs, device) for piece in batch]
    seed = int(torch.randint(1 << 62, ())) if several else 0

    def output(number: int, module: Callable[[Any], Any]) -> Any:
        if not several:
            return module(inputs[number])
        with seeded(derive_seed(seed, number), device):  # the same dropout in both passes
            return module(copied(inputs[number]))

    first: list[Any] = []
    if several:
        saved = [(buffer, buffer.clone()) for buffer in buffers]
        with torch.no_grad():
            first = [output(number, plain) for number in range(len(batch))]
            for buffer, value in saved:
                buffer.copy_(value)
    with exchange(True):
        if not several:
            first = [output(0, model)]
        leaves = [_pytree.tree_map_only(Tensor, _leaf, value) for value in first]
        counted = [number for number, piece in enumerate(batch) if piece.counted]
        own = [(leaves[number], move(batch[number].target, device)) for number in counted]
        whole = over_ranks(own, ranks)
        found = torch.zeros((), device=device)
        if whole is not None:
            found = loss(*whole)
            differentiate(found)
        if not several:
            _through(first[0], leaves[0])
    for number, leaf in enumerate(leaves if several else ()):
        with exchange(number == len(batch) - 1):
            _through(output(number, model), leaf)
    return found.detach()


def _leaf(value: Tensor) -> Tensor:
    return value.detach().requires_grad_(value.is_floating_point())


def _through(output: Any, leaf: Any) -> None:
    """The backward pass of one piece, from the gradients of its output."""
    pairs = zip(_pytree.tree_leaves(output), _pytree.tree_leaves(leaf), strict=True)
    live = [(o, x) for o, x in pairs if isinstance(o, Tensor) and o.requires_grad]
    gradients = [x.grad if x.grad is not None else torch.zeros_like(x) for _, x in live]
    torch.autograd.backward([o for o, _ in live], gradients)


def over_ranks(own: Sequence[Pair], ranks: Ranks) -> Pair | None:
    """Output and target of a batch distributed over several ranks, in the original order; None without an own piece."""
    if ranks.world == 1:
        return joined(own)
    leaves, kind = _pytree.tree_flatten(joined(own)) if own else ([], None)
    found = gather(leaves, ranks)
    if kind is None:
        return None
    found[ranks.rank] = leaves  # only these get gradients
    found = [values for values in found if values]
    parts = [_pytree.tree_unflatten(values, kind) for values in found]
    # Rank r has every n-th example from r on.
    places = [torch.arange(_size(target)) * len(parts) + number for number, (_, target) in enumerate(parts)]
    return joined(parts, torch.cat(places).argsort())


def _size(value: Any) -> int:
    return next((len(leaf) for leaf in _pytree.tree_leaves(value) if isinstance(leaf, Tensor) and leaf.ndim), 1)


def joined(parts: Sequence[Pair], order: Tensor | None = None) -> Pair:
    """Combine outputs and targets of several pieces to one batch, optionally reordering its rows.

    Raises OperatorError for incompatible pieces.
    """
    flat = [_pytree.tree_flatten(part) for part in parts]
    found: list[Any] = []
    for leaves in zip(*(leaves for leaves, _ in flat), strict=True):
        first = leaves[0]
        if isinstance(first, Tensor) and not first.ndim:
            if len(leaves) > 1:
                raise OperatorError(
                    "the model returns a scalar, such as its own loss, and the batch is divided into parts: add "
                    "count(target) to the task, the number of examples or tokens that the loss is a mean over"
                )
        elif isinstance(first, Tensor):
            try:
                first = torch.cat(leaves) if len(leaves) > 1 else first
            except RuntimeError as error:
                raise OperatorError(
                    "the task's criterion or scores need all examples together, and their outputs or targets differ "
                    f"in shape ({error}): pad them to one shape"
                ) from None
            first = first if order is None or len(order) != len(first) else first[order.to(first.device)]
        elif any(leaf != first for leaf in leaves):
            raise OperatorError(
                f"the task's criterion or scores need all examples together, and these differ in kind ({first!r}): "
                "join the data sets with torch.utils.data.ConcatDataset"
            )
        found.append(first)
    return _pytree.tree_unflatten(found, flat[0][1])
