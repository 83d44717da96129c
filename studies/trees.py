"""Boosted trees for an outcome with two categories, grown from summed histograms: one masked sum for each level.

Several trees grow at a time, each on some of the columns and rows, and are averaged: that needs the fewest sums.
Source: Chen and Guestrin 2016, "XGBoost: A Scalable Tree Boosting System", arXiv:1603.02754.
"""

import math
import random
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from murmur import Server, Tensors
from murmur.protocol.errors import OperatorError
from murmur.studies.bins import USUAL_BINS, slots_for, slots_of
from murmur.studies.disclosure.analysis import limit_of
from murmur.studies.risk_model import RiskModel, Rows, Shapes, random_mask
from murmur.studies.tree_tensors import descend, find_best_splits, predict_log_odds

# N = rows, T = trees that grow together, L = nodes of a level, C = columns of a tree, B = slots of a column

# The shares of the rows and of the columns that one tree sees.
ROW_SHARE = 0.8
COLUMN_SHARE = 0.6

# Finer bins can isolate the few extreme values that often mark a rare outcome. By default, a number gets the most of
# these bins for which there are enough people, and for which the sums stay small enough.
FINER_BINS = (256, 128, 64)
PEOPLE_PER_BIN = 100
USUAL_SUM_BYTES = 32e6  # that a site sends in one round
MOST_SUM_BYTES = 1e9  # the same, with any options

# The options that an analyst may set, besides `rate`, with their lowest and highest values.
WHOLE_OPTIONS = {"rounds": (1, 200), "together": (1, 64), "depth": (1, 10), "bins": (2, 256)}
OPTIONS = (*WHOLE_OPTIONS, "rate")


class Trees(RiskModel):
    """A risk model of `rounds` times `together` trees. Each step adds one level to the trees of the current round.

    Attributes:
        rounds: The number of boosting rounds.
        together: The number of trees that grow at a time, and are averaged.
        depth: The number of levels of splits in a tree.
        rate: The learning rate, which shrinks each round's contribution.
        ridge: The weight of the penalty on the leaves' values.
        bins: The most bins of a number, or 0 to choose them by the table's size and width.
    """

    kind = "trees"
    rounds: int = 6
    together: int = 16
    depth: int = 6
    rate: float = 0.8
    ridge: float = 1.0
    bins: int = 0

    def with_options(self, options: Mapping[str, object]) -> Trees:
        """Return these trees with an analyst's values for some of `OPTIONS`.

        Raises:
            OperatorError: An option is unknown or out of its range, or the sites' sums would be too large.
        """
        for name, value in options.items():
            _check_option(name, value)
        trees = replace(self, **options)

        sum_bytes = trees._largest_sum_bytes(trees.bins or USUAL_BINS)
        if options and sum_bytes > MOST_SUM_BYTES:
            raise OperatorError(
                f"each site would send {sum_bytes / 1e6:,.0f} MB in one round, and the limit is "
                f"{MOST_SUM_BYTES / 1e6:,.0f} MB: lower depth, together or bins"
            )
        return trees

    @property
    def steps(self) -> int:
        return self.rounds * self.depth

    def bin_count(self, people: int) -> int:
        if self.bins:
            return self.bins
        for bins in FINER_BINS:
            if people >= bins * PEOPLE_PER_BIN and self._largest_sum_bytes(bins) <= USUAL_SUM_BYTES:
                return bins
        return USUAL_BINS

    def initial(self, server: Server) -> Tensors:
        """Return trees without splits. Each tensor has a line for each tree, with an entry for each possible node."""
        server.state["gain"] = torch.zeros(len(self.columns), dtype=torch.float64)
        node_count = 2 ** (self.depth + 1) - 1
        zeros = torch.zeros(self.rounds * self.together, node_count, dtype=torch.int64)
        no_split = zeros - 1
        return Tensors(column=no_split, cut=zeros.clone(), left=zeros, value=zeros.double(), cover=zeros.float())

    def shapes(self, model: Tensors, step: int) -> Shapes:
        _, level = self._first_tree_and_level(step)
        return {"sums": self._sum_shape(level, slots_of(model))}

    def sums(self, model: Tensors, rows: Rows, step: int) -> Tensors:
        """Return a site's (T, L, C, B, 3) sums of gradients, Hessians and people for the level to split."""
        first_tree, level = self._first_tree_and_level(step)
        # The derivatives are taken at the predictions of the finished trees.
        derivatives_N3 = rows.derivatives(predict_log_odds(model, rows.bins, first_tree))
        sums = torch.zeros(self.shapes(model, step)["sums"], dtype=torch.float64)
        slots = slots_of(model)
        for tree, tree_sums in enumerate(sums, first_tree):
            # Each row's node within the level. It is negative for a row that has reached a leaf higher up.
            node_N = descend(model, rows.bins, tree, level) - (2**level - 1)
            sampled_N = torch.from_numpy(random_mask(len(node_N), ROW_SHARE, rows.seed, tree + 1))
            included_N = (node_N >= 0) & sampled_N

            columns = self._tree_columns(tree)
            node_offsets = node_N[included_N] * len(columns)
            bins = rows.bins[included_N]
            derivatives = derivatives_N3[included_N]
            for position, column in enumerate(columns):
                flat_index = (node_offsets + position) * slots + bins[:, column]  # into (L, C, B)
                tree_sums.view(-1, 3).index_add_(0, flat_index, derivatives)
        return Tensors(sums=sums)

    def improve(self, server: Server, total: Tensors, step: int) -> None:
        """Split the nodes of the current level in each growing tree, and credit each split's gain to its column."""
        min_people = self.min_people_per_value(server.model)
        limit = limit_of(server.model)
        first_tree, level = self._first_tree_and_level(step)
        for tree, tree_sums in enumerate(total["sums"], first_tree):
            splits = find_best_splits(tree_sums, self.ridge, min_people, limit)
            columns = self._tree_columns(tree)
            splits.write(server.model, tree, level, columns, self.rate / self.together)
            split_columns = torch.tensor(columns)[splits.column]
            server.state["gain"].index_add_(0, split_columns, splits.gain.clamp(min=0))

    def log_odds(self, model: Mapping[str, Tensor], bins: Tensor) -> Tensor:
        return predict_log_odds(model, bins, len(model["value"]))

    def findings(self, server: Server) -> dict[str, Any]:
        defaults = Trees()
        changed_options = [name for name in OPTIONS if getattr(self, name) != getattr(defaults, name)]
        return {
            "importance": self.shares(server.state["gain"]),
            "depth": self.depth,
            "bins": self.bin_count(server.state["people"]),
            "options": {name: getattr(self, name) for name in changed_options},
        }

    def _sum_shape(self, level: int, slots: int) -> tuple[int, ...]:
        return self.together, 2**level, len(self._tree_columns(0)), slots, 3

    def _largest_sum_bytes(self, bins: int) -> int:
        """Return the size of what a site sends for the deepest level, at 8 bytes for each value."""
        return 8 * math.prod(self._sum_shape(self.depth - 1, slots_for(bins)))

    def _first_tree_and_level(self, step: int) -> tuple[int, int]:
        """Return the number of the first tree that grows in this step, and the level that is split, both from 0."""
        boosting_round, level = divmod(step, self.depth)
        return boosting_round * self.together, level

    def _tree_columns(self, tree: int) -> list[int]:
        """Return the columns that a tree may split by, the same at every site."""
        column_count = len(self.columns)
        min_columns = min(2, column_count)  # interactions need two or more
        sample_size = max(min_columns, round(COLUMN_SHARE * column_count))
        return sorted(random.Random(tree).sample(range(column_count), sample_size))


def _check_option(name: str, value: object) -> None:
    if name not in OPTIONS:
        raise OperatorError(f"trees have no option {name!r}: use {', '.join(OPTIONS)}")

    number = value if isinstance(value, int | float) and not isinstance(value, bool) else math.nan
    if name == "rate":
        if not 0 < number <= 1:
            raise OperatorError(f"rate = {value} is not possible: use a number above 0 and up to 1")
        return

    lowest, highest = WHOLE_OPTIONS[name]
    if not (isinstance(number, int) and lowest <= number <= highest):
        raise OperatorError(f"{name} = {value} is not possible: use a whole number from {lowest} to {highest}")
