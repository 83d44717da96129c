"""Boosted trees for an outcome with two categories, grown from summed histograms: one masked sum for each level.

Several trees grow at a time, each on some of the columns and rows, and are averaged: that needs the fewest sums.
Source: Chen and Guestrin 2016, "XGBoost: A Scalable Tree Boosting System", arXiv:1603.02754.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from murmur import Server, Tensors
from murmur.studies.bins import BINS
from murmur.studies.disclosure.analysis import limit_of
from murmur.studies.risk_model import RiskModel, Rows, Shapes, drawn
from murmur.studies.tree_tensors import descend, grown, score

# T = trees that grow together, C = columns of a tree

OF_ROWS, OF_COLUMNS = 0.8, 0.6  # shares that one tree sees


class Trees(RiskModel):
    """Grow `rounds` times `together` trees."""

    kind = "trees"
    rounds: int = 6
    together: int = 16
    depth: int = 6
    rate: float = 0.8
    ridge: float = 1.0

    @property
    def steps(self) -> int:
        return self.rounds * self.depth

    def initial(self, server: Server) -> Tensors:
        server.state["gain"] = torch.zeros(len(self.columns), dtype=torch.float64)
        nodes = torch.zeros(self.rounds * self.together, 2 ** (self.depth + 1) - 1, dtype=torch.int64)
        return Tensors(column=nodes - 1, cut=nodes.clone(), left=nodes, value=nodes.double(), cover=nodes.float())

    def shapes(self, model: Tensors, step: int) -> Shapes:
        return {"sums": (self.together, 2 ** (step % self.depth), len(self._columns(0)), BINS, 3)}

    def sums(self, model: Tensors, rows: Rows, step: int) -> Tensors:
        """(T, nodes of the level, C, bins, 3): gradients, Hessians and people."""
        first = step // self.depth * self.together
        level = step % self.depth
        each = rows.derivatives(score(model, rows.bins, first))
        found = torch.zeros(self.shapes(model, step)["sums"], dtype=torch.float64)
        for tree, sums in enumerate(found, first):
            node = descend(model, rows.bins, tree, level) - (2**level - 1)
            columns = self._columns(tree)
            there = (node >= 0) & torch.from_numpy(drawn(len(node), OF_ROWS, rows.seed, tree + 1))
            start = node[there] * len(columns)
            bins = rows.bins[there]
            added = each[there]
            for at, column in enumerate(columns):
                sums.view(-1, 3).index_add_(0, (start + at) * BINS + bins[:, column], added)
        return Tensors(sums=found)

    def improve(self, server: Server, total: Tensors, step: int) -> None:
        fewest = self.fewest_people(server.model)
        limit = limit_of(server.model)
        for tree, sums in enumerate(total["sums"], step // self.depth * self.together):
            made = grown(sums, self.ridge, fewest, limit)
            columns = self._columns(tree)
            made.write(server.model, tree, step % self.depth, columns, self.rate / self.together)
            server.state["gain"].index_add_(0, torch.tensor(columns)[made.column], made.gain.clamp(min=0))

    def log_odds(self, model: Mapping[str, Tensor], bins: Tensor) -> Tensor:
        return score(model, bins, len(model["value"]))

    def findings(self, server: Server) -> dict[str, Any]:
        return {"importance": self.shares(server.state["gain"]), "depth": self.depth}

    def _columns(self, tree: int) -> list[int]:
        """The columns that a tree may split by, the same at every site. Interactions need two or more."""
        size = len(self.columns)
        return sorted(random.Random(tree).sample(range(size), max(min(2, size), round(OF_COLUMNS * size))))
