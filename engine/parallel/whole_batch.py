"""Computes a loss that depends on all examples of a batch together, over micro-batches and ranks.

micro-batch ── output ──┐                                  ┌── gradient of its output ── its own backward pass
micro-batch ── output ──┼── the batch's one loss, backward ┤
other ranks ────────────┘                                  └── …

With several micro-batches, outputs are computed twice, first without gradients, so that the memory is that of one.
Source: Gao et al. 2021, "Scaling Deep Contrastive Learning Batch Size under Memory Limited Setup", arXiv:2101.06983.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from ..compute.devices import move
from ..compute.micro_batch import MicroBatch
from ..compute.randomness import derive_seed, seeded
from ..compute.ranks import Ranks
from ..compute.trees import change_tensors, clone_tensors, leaves_of, tensors_of, with_leaves
from ..compute.undo import untraced
from ..model.side_effects import state_without_parameters
from .gather import gather

Pair = tuple[Any, Any]  # output and target


def backward(
    batch: Sequence[MicroBatch],
    model: Callable[[Any], Any],
    unwrapped: Callable[[Any], Any],
    module: nn.Module,
    loss: Callable[[Any, Any], Tensor],
    differentiate: Callable[[Tensor], None],
    exchange: Callable[[bool], AbstractContextManager[None]],
    ranks: Ranks,
) -> Tensor:
    """Add the gradients of the whole batch's loss to the model's.

    The loss is computed from detached outputs of all micro-batches and ranks. The gradients of those outputs are then
    passed back through the model, one micro-batch at a time. If there are several, their outputs are computed twice,
    first without gradients, so that only the activations of one are in memory.

    Args:
        batch: This rank's micro-batches.
        model: The model, which exchanges gradients between ranks.
        unwrapped: The same model without gradient exchange.
        module: The model's module, whose buffers and attributes the extra forward passes must not change.
        loss: Computes the loss from the whole batch's output and target.
        differentiate: Runs the backward pass from the loss.
        exchange: Returns the context for the passes of a micro-batch. Its argument is True for the last micro-batch.
        ranks: The ranks that share the batch.

    Returns:
        The loss, or 0 on a rank without examples.
    """
    device = ranks.device
    has_several = len(batch) > 1
    inputs = [move(micro_batch.inputs, device) for micro_batch in batch]
    seed = int(torch.randint(1 << 62, ())) if has_several else 0

    def forward(number: int, call: Callable[[Any], Any]) -> Any:
        if not has_several:
            return call(inputs[number])
        with seeded(derive_seed(seed, number), device):  # the same dropout in both passes
            return call(clone_tensors(inputs[number]))

    outputs: list[Any] = []
    if has_several:
        with untraced(state_without_parameters(module)), torch.no_grad():
            outputs = [forward(number, unwrapped) for number in range(len(batch))]

    with exchange(True):
        if not has_several:
            outputs = [forward(number=0, call=model)]
        detached = [change_tensors(value, _detach_as_leaf) for value in outputs]
        # A micro-batch without counted examples is only padding, and stays out of the loss.
        rank_pairs = [
            (detached[number], move(micro_batch.target, device))
            for number, micro_batch in enumerate(batch)
            if micro_batch.counted
        ]
        whole_pair = gather_batch(rank_pairs, ranks)

        batch_loss = torch.zeros((), device=device)
        if whole_pair is not None:
            batch_loss = loss(*whole_pair)
            differentiate(batch_loss)
        if not has_several:
            _backward_micro_batch(outputs[0], detached[0])

    if has_several:
        for number, detached_output in enumerate(detached):
            with exchange(number == len(batch) - 1):
                _backward_micro_batch(forward(number, model), detached_output)
    return batch_loss.detach()


def _detach_as_leaf(tensor: Tensor) -> Tensor:
    return tensor.detach().requires_grad_(tensor.is_floating_point() or tensor.is_complex())


def _backward_micro_batch(output: Any, detached_output: Any) -> None:
    """Run a micro-batch's backward pass, from the gradients that the loss left in the detached copy of its output."""
    pairs = zip(tensors_of(output), tensors_of(detached_output), strict=True)
    differentiable = [(tensor, leaf) for tensor, leaf in pairs if tensor.requires_grad]
    gradients = [leaf.grad if leaf.grad is not None else torch.zeros_like(leaf) for _, leaf in differentiable]
    torch.autograd.backward([tensor for tensor, _ in differentiable], gradients)


def gather_batch(rank_pairs: Sequence[Pair], ranks: Ranks) -> Pair | None:
    """Return output and target of a batch that is distributed over ranks, in the original order. All ranks call it.

    `rank_pairs` are this rank's micro-batches. One of several ranks gets None if it has no micro-batches.
    """
    if ranks.world == 1:
        return join_pairs(rank_pairs)

    rank_pair = join_pairs(rank_pairs) if rank_pairs else None
    leaves = leaves_of(rank_pair) if rank_pair is not None else []
    leaves_by_rank = gather(leaves, ranks)
    if rank_pair is None:
        return None

    leaves_by_rank[ranks.rank] = leaves  # only these get gradients
    parts = [with_leaves(rank_pair, rank_leaves) for rank_leaves in leaves_by_rank if rank_leaves]
    # Rank r has every n-th example from r on.
    positions = [torch.arange(_row_count(target)) * len(parts) + rank for rank, (_, target) in enumerate(parts)]
    return join_pairs(parts, torch.cat(positions).argsort())


def _row_count(value: Any) -> int:
    return next((len(tensor) for tensor in tensors_of(value) if tensor.ndim), 1)


def join_pairs(parts: Sequence[Pair], order: Tensor | None = None) -> Pair:
    """Combine outputs and targets of several micro-batches to one batch.

    Args:
        parts: Pairs of the same structure, which may have nested containers.
        order: A permutation, applied to the rows of each joined tensor that has as many.

    Raises:
        OperatorError: The micro-batches can't be joined.
    """
    leaves_by_part = [leaves_of(part) for part in parts]
    joined_leaves = [_join_leaves(leaves, order) for leaves in zip(*leaves_by_part, strict=True)]
    return with_leaves(parts[0], joined_leaves)


def _join_leaves(leaves: tuple[Any, ...], order: Tensor | None) -> Any:
    """Join the micro-batches' values at one place: tensors are concatenated, and other values must be equal.

    `order` permutes the joined rows, if there are as many. A scalar tensor is only accepted from a single micro-batch.
    """
    first = leaves[0]
    if not isinstance(first, Tensor):
        if all(leaf == first for leaf in leaves[1:]):
            return first
        if isinstance(first, str | int | float | None):
            raise OperatorError(
                f"the task's criterion or scores need all examples together, and these differ in kind ({first!r}): "
                "join the data sets with torch.utils.data.ConcatDataset"
            )
        raise OperatorError(
            f"the task's criterion or scores need all examples together, and a {type(first).__name__} in the output or "
            "target can't be joined: leave it out, or use tensors in a dict or a dataclass. For a model of "
            "transformers, set use_cache=False"
        )

    if not first.ndim:
        if len(leaves) > 1:
            raise OperatorError(
                "the model returns a scalar, such as its own loss, and the batch is divided into parts: add "
                "count(target) to the task, the number of examples or tokens that the loss is a mean over. If the "
                "scalar is a factor, such as CLIP's scale, multiply an output by it in forward() instead"
            )
        return first

    try:
        rows = torch.cat(leaves) if len(leaves) > 1 else first
    except RuntimeError as error:
        raise OperatorError(
            "the task's criterion or scores need all examples together, and their outputs or targets differ "
            f"in shape ({error}): pad them to one shape"
        ) from None
    if order is None or len(order) != len(rows):
        return rows
    return rows[move(order, rows.device)]
