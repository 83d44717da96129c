"""Binned decision trees as tensors: where rows go, and how nodes are split by sums over all sites.

A model has these tensors, with a line for each tree and an entry for each possible node. The root is node 0, and the
children of node i are 2i + 1 and 2i + 2.

    column   the column by which the node is split, or -1 for a leaf
    cut      the highest bin that goes to the left child
    left     1 if missing values go to the left child
    value    what the tree adds to the log-odds of the rows that end here
    cover    the rounded number of people in the node
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from .bins import blur_log_odds, missing_bin, round_counts, slots_of

# N = rows, K = columns, M = nodes of a tree, L = nodes of a level, C = columns of a tree, B = slots of a column

# The most that a leaf can add to the log-odds, or take from them, before the learning rate. With a rare outcome the
# Hessians are tiny, so that unbounded Newton steps overshoot and oscillate.
MOST_STEP = 2.0

# The sums over a group of rows, in the order of their last axis.
_GRADIENT, _HESSIAN, _PEOPLE = range(3)


def predict_log_odds(model: Mapping[str, Tensor], bins: Tensor, trees: int) -> Tensor:
    """Return the (N,) log-odds of rows with (N, K) bins, from the model's base and the given number of first trees."""
    log_odds = model["base"].expand(len(bins)).clone()
    node_count = model["value"].shape[1]
    depth = node_count.bit_length() - 1
    for tree in range(trees):
        leaves = descend(model, bins, tree, depth)
        log_odds += model["value"][tree].take(leaves)
    return log_odds


def descend(model: Mapping[str, Tensor], bins: Tensor, tree: int, levels: int) -> Tensor:
    """Return (N,) the node of a tree that each row reaches after this number of levels, or its leaf if that is higher.

    A table has the next node for every node and bin, so that all rows go down one level with one lookup.
    """
    column_M1 = model["column"][tree, :, None]
    cut_M1 = model["cut"][tree, :, None]
    missing_goes_left_M1 = model["left"][tree, :, None] == 1

    nodes_M1 = torch.arange(len(column_M1))[:, None]
    slots = slots_of(model)
    all_bins = torch.arange(slots)
    goes_left = torch.where(all_bins == missing_bin(model), missing_goes_left_M1, all_bins <= cut_M1)
    child = 2 * nodes_M1 + 2 - goes_left.long()
    next_node = torch.where(column_M1 < 0, nodes_M1, child)  # (M, B); a leaf leads to itself

    node_N1 = torch.zeros(len(bins), 1, dtype=torch.int64)
    column_M1 = column_M1.clamp(min=0)  # at a leaf, any column will do
    for _ in range(levels):
        bin_N1 = bins.gather(1, column_M1.take(node_N1))
        node_N1 = next_node.take(node_N1 * slots + bin_N1)
    return node_N1[:, 0]


@dataclass(frozen=True, slots=True)
class Splits:
    """The best split of each node of one level of a tree.

    Attributes:
        column: (L,) the column to split by, as its position among the tree's columns.
        cut: (L,) the highest bin that goes left.
        left: (L,) 1 if missing values go left.
        gain: (L,) how much the split improves the fit. A node is only split if this is positive.
        values: (L, 2) the values of the left and the right child.
        people: (L, 2) the people in these children.
        node_value: (L,) the value of the node itself.
    """

    column: Tensor
    cut: Tensor
    left: Tensor
    gain: Tensor
    values: Tensor
    people: Tensor
    node_value: Tensor

    def write(self, model: Mapping[str, Tensor], tree: int, level: int, columns: Sequence[int], rate: float) -> None:
        """Put the splits that have a gain, and their children, into the model's tensors.

        Args:
            model: The model to change in place.
            tree: The number of the tree.
            level: The level that is split, where the root's is 0.
            columns: The model's index of each of the tree's columns.
            rate: The factor for all values.
        """
        first_node = 2**level - 1
        for position in range(len(self.gain)):
            node = first_node + position
            if level == 0:  # every other node got its value when its parent was split
                model["value"][tree, 0] = rate * self.node_value[0]

            if self.gain[position] > 0:
                model["column"][tree, node] = columns[int(self.column[position])]
                model["cut"][tree, node] = self.cut[position]
                model["left"][tree, node] = self.left[position]
                children = slice(2 * node + 1, 2 * node + 3)
                model["value"][tree, children] = rate * self.values[position]
                model["cover"][tree, children] = round_counts(self.people[position])


def find_best_splits(sums: Tensor, ridge: float, min_people: int, limit: int = 0) -> Splits:
    """Find the best split of each node of a level, among all columns, cuts, and both sides for missing values.

    A group whose gradients sum to G and whose Hessians sum to H has the value -G / (H + ridge) and the quality
    G² / (H + ridge). The gain of a split is the quality of both children minus that of the node. Values are
    bounded by `MOST_STEP`.

    Source: Chen and Guestrin 2016, "XGBoost: A Scalable Tree Boosting System", arXiv:1603.02754.

    Args:
        sums: (L, C, B, 3) the gradients, Hessians and people of all sites, by node, column and bin.
        ridge: The weight of the penalty on the values.
        min_people: The fewest people in a child.
        limit: The minimum cell size. Values are rounded to the effect of about this many events. 0 keeps them exact.
    """
    node_sums = sums[:, 0].sum(1)  # (L, 3), the same for each column
    up_to_cut = sums[:, :, :-1].cumsum(2)[:, :, :-1]
    missing = sums[:, :, -1:]
    left = torch.stack([up_to_cut, up_to_cut + missing], 1)  # (L, 2, C, cuts, 3): missing values right, then left
    right = node_sums[:, None, None, None] - left

    def quality(group: Tensor) -> Tensor:
        return group[..., _GRADIENT] ** 2 / (group[..., _HESSIAN] + ridge)

    def value(group: Tensor) -> Tensor:
        penalized_hessian = group[..., _HESSIAN] + ridge
        exact = -group[..., _GRADIENT] / penalized_hessian
        rounded = blur_log_odds(exact, penalized_hessian, limit) if limit else exact
        # The bound comes after the rounding, so that it depends only on a value that may be shown.
        return rounded.clamp(-MOST_STEP, MOST_STEP)

    gain = quality(left) + quality(right) - quality(node_sums)[:, None, None, None]  # (L, 2, C, cuts)
    has_small_child = (left[..., _PEOPLE] < min_people) | (right[..., _PEOPLE] < min_people)
    gain[has_small_child] = -1
    gain = (gain * 1e6).round() / 1e6  # so that ties go to the lowest column and cut, whatever the rounding errors

    # Find each node's best candidate, and split its flat index into the three axes again.
    flat_gain = gain.flatten(1)
    best = flat_gain.argmax(1)
    _, _, column_count, cut_count = gain.shape
    missing_goes_left = best // (column_count * cut_count)
    column_and_cut = best % (column_count * cut_count)
    column = column_and_cut // cut_count
    cut = column_and_cut % cut_count

    nodes = torch.arange(len(sums))
    best_split = (nodes, missing_goes_left, column, cut)
    children = torch.stack([left[best_split], right[best_split]], 1)  # (L, 2, 3)
    return Splits(
        column=column,
        cut=cut,
        left=missing_goes_left,
        gain=flat_gain[nodes, best],
        values=value(children),
        people=children[..., _PEOPLE],
        node_value=value(node_sums),
    )
