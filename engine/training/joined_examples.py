"""Joins the outputs and targets of test batches, for a criterion or scores that need all examples together."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from ..compute.trees import leaves_of, tensors_of, with_leaves
from ..parallel.whole_batch import Pair, join_pairs

Examples = tuple[Pair, Tensor]  # output and target, with the examples' row numbers in the data set


def has_example_rows(pair: Pair, examples: int) -> bool:
    """Return whether all tensors of the target, and at least one of the output, have a row for each example."""
    output, target = pair
    in_target = all(_has_rows(tensor, examples) for tensor in tensors_of(target))
    return in_target and any(_has_rows(tensor, examples) for tensor in tensors_of(output))


def concatenate(parts: Sequence[Examples]) -> Examples:
    """Concatenate all tensors of the parts, in the order of the data set."""
    rows, order = torch.cat([part_rows for _, part_rows in parts]).sort()
    return join_pairs([pair for pair, _ in parts], order), rows


def join_examples(parts: Sequence[Examples]) -> list[Examples]:
    """Return the parts joined to one, or as they are if each has a value of its own, such as the model's loss.

    A tensor without a row for each example is kept once if all parts have the same, such as CLIP's scale.
    """
    if len(parts) < 2:
        return [*parts]

    shared: dict[int, Tensor] = {}  # by their position among the leaves
    sizes = [len(rows) for _, rows in parts]
    for position, leaves in enumerate(zip(*(leaves_of(pair) for pair, _ in parts), strict=True)):
        first = leaves[0]
        if not isinstance(first, Tensor) or all(map(_has_rows, leaves, sizes, strict=False)):
            continue
        if not all(first.equal(leaf) for leaf in leaves):
            return [*parts]
        shared[position] = first

    left_out = dict.fromkeys(shared)
    joined, rows = concatenate([(_replace_leaves(pair, left_out), part_rows) for pair, part_rows in parts])
    return [(_replace_leaves(joined, shared), rows)]


def _has_rows(tensor: Tensor, examples: int) -> bool:
    return tensor.shape[:1] == (examples,)


def _replace_leaves(pair: Pair, by_position: dict[int, Any]) -> Pair:
    return with_leaves(pair, (by_position.get(position, leaf) for position, leaf in enumerate(leaves_of(pair))))
