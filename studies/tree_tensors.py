"""Binned decision trees as tensors: where rows go, and how nodes are split by sums over all sites."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from .bins import BINS, MISSING, blurred, rounded

# N = rows, M = nodes of a tree, L = nodes of a level, C = columns of a tree. Children of node i are 2i + 1 and 2i + 2.


def score(model: Mapping[str, Tensor], bins: Tensor, trees: int) -> Tensor:
    """(N,) log-odds by the model's first trees."""
    total = model["base"].expand(len(bins)).clone()
    depth = model["value"].shape[1].bit_length() - 1
    for tree in range(trees):
        total += model["value"][tree].take(descend(model, bins, tree, depth))
    return total


def descend(model: Mapping[str, Tensor], bins: Tensor, tree: int, levels: int) -> Tensor:
    """(N,): each row's node after this number of levels, or its leaf if that is higher up."""
    column, cut, left = (model[name][tree, :, None] for name in ("column", "cut", "left"))
    node = torch.arange(len(column))[:, None]
    bin_ = torch.arange(BINS)
    goes_left = torch.where(bin_ == MISSING, left == 1, bin_ <= cut)
    following = torch.where(column < 0, node, 2 * node + 2 - goes_left.long())  # (M, BINS)
    at = torch.zeros(len(bins), 1, dtype=torch.int64)
    column = column.clamp(min=0)
    for _ in range(levels):
        at = following.take(at * BINS + bins.gather(1, column.take(at)))
    return at[:, 0]


@dataclass(frozen=True, slots=True)
class Splits:
    """The best split of each node of a level, (L,) each; gain: 0 or less where there is none.

    left: 1 if missing values go left. values, rows: (L, 2), of both children; own: (L,), of the node itself.
    """

    column: Tensor
    cut: Tensor
    left: Tensor
    gain: Tensor
    values: Tensor
    rows: Tensor
    own: Tensor

    def write(self, model: Mapping[str, Tensor], tree: int, level: int, columns: Sequence[int], rate: float) -> None:
        """Put the splits into a model's tree. columns: of the study, by the tree's numbers."""
        start = 2**level - 1
        for node in range(len(self.gain)):
            at = start + node
            if not level:
                model["value"][tree, 0] = rate * self.own[0]
            if self.gain[node] > 0:
                model["column"][tree, at] = columns[int(self.column[node])]
                model["cut"][tree, at], model["left"][tree, at] = self.cut[node], self.left[node]
                model["value"][tree, 2 * at + 1 : 2 * at + 3] = rate * self.values[node]
                model["cover"][tree, 2 * at + 1 : 2 * at + 3] = rounded(self.rows[node])


def grown(sums: Tensor, ridge: float, fewest: int, limit: int = 0) -> Splits:
    """sums: (L, C, BINS, 3), gradients, Hessians and people. fewest: people in a child. limit: see `blurred`."""
    whole = sums[:, 0].sum(1)  # (L, 3), the same for each column
    below = sums[:, :, :MISSING].cumsum(2)[:, :, :-1]
    missing = sums[:, :, MISSING, None]
    left = torch.stack([below, below + missing], 1)  # (L, 2, C, cuts, 3): missing values right, then left
    right = whole[:, None, None, None] - left

    def quality(side: Tensor) -> Tensor:
        return side[..., 0] ** 2 / (side[..., 1] + ridge)

    def value(side: Tensor) -> Tensor:
        exact = -side[..., 0] / (side[..., 1] + ridge)
        return blurred(exact, side[..., 1] + ridge, limit) if limit else exact

    gain = quality(left) + quality(right) - quality(whole)[:, None, None, None]
    gain[(left[..., 2] < fewest) | (right[..., 2] < fewest)] = -1
    gain = (gain * 1e6).round() / 1e6  # ties that rounding would break go to the lowest column and cut
    flat = gain.flatten(1)
    best = flat.argmax(1)
    nodes = torch.arange(len(sums))
    cuts = gain.shape[3]
    side = best // (gain.shape[2] * cuts)
    rest = best % (gain.shape[2] * cuts)
    column = rest // cuts
    cut = rest % cuts
    children = torch.stack([left[nodes, side, column, cut], right[nodes, side, column, cut]], 1)
    return Splits(
        column=column,
        cut=cut,
        left=side,
        gain=flat[nodes, best],
        values=value(children),
        rows=children[..., 2],
        own=value(whole),
    )
