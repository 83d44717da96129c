"""Additive curves: the log-odds are a sum of one smooth curve per column, fitted from summed histograms.

Each sum gives every curve a damped Newton step on the logistic loss, with a penalty on differences between its bins.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from murmur import Server, Tensors
from murmur.studies.bins import BINS, MISSING, NEVER, blurred, rounded, sizes
from murmur.studies.disclosure.analysis import limit_of
from murmur.studies.risk_model import RiskModel, Rows, Shapes
from murmur.tables.columns import Column

# K = columns, B = bins


class Curves(RiskModel):
    """rate: share of a Newton step; columns move together, so correlated ones would overshoot with a whole step.

    ridge, smooth: weights of the penalties on a curve's size and on its curvature.
    """

    kind = "curves"
    rounds: int = 20
    rate: float = 0.4
    ridge: float = 4.0
    smooth: float = 0.05

    @property
    def steps(self) -> int:
        return self.rounds

    def initial(self, server: Server) -> Tensors:
        server.state["rate"] = self.rate
        flat_KB = torch.zeros(len(self.columns), BINS, dtype=torch.float64)
        return Tensors(curve=flat_KB, cover=flat_KB.clone())

    def shapes(self, model: Tensors, step: int) -> Shapes:
        return {"sums": (len(self.columns), BINS, 3), "loss": ()}

    def sums(self, model: Tensors, rows: Rows, step: int) -> Tensors:
        log_odds = self.log_odds(model, rows.bins)
        each = rows.derivatives(log_odds)
        return Tensors(
            sums=torch.stack([each.new_zeros(BINS, 3).index_add_(0, bins, each) for bins in rows.bins.T]),
            loss=torch.nn.functional.binary_cross_entropy_with_logits(log_odds, rows.outcomes, reduction="sum"),
        )

    def improve(self, server: Server, total: Tensors, step: int) -> None:
        model = server.model
        state = server.state
        penalty_KBB = torch.stack([*map(self._penalty, self.columns.values(), sizes(model["edges"]))])
        pull_KB = torch.einsum("kab,kb->ka", penalty_KBB, model["curve"])
        loss = float(total["loss"] + (model["curve"] * pull_KB).sum() / 2)
        if loss > state.get("loss", loss):  # the last step overshot: repeat it at half the length
            state["rate"] /= 2
        else:
            state["loss"], state["best"] = loss, Tensors(base=model["base"], curve=model["curve"])
            state["direction"] = self._direction(total["sums"], penalty_KBB, pull_KB, self.fewest_people(model))
        model |= state["best"] + state["direction"] * (state["rate"] if step + 1 < self.steps else 0)
        model["cover"] = rounded(total["sums"][..., 2])
        if step + 1 == self.steps:  # a number's neighbouring bins blur each other, so two decimals are coarse enough
            steps_KB = blurred(model["curve"], total["sums"][..., 1] + self.ridge, limit_of(model))
            model["curve"] = torch.where(_separate(penalty_KBB), steps_KB, model["curve"].round(decimals=2)) + 0.0

    def log_odds(self, model: Mapping[str, Tensor], bins: Tensor) -> Tensor:
        return model["base"] + model["curve"].T.gather(0, bins).sum(1)

    def findings(self, server: Server) -> dict[str, Any]:
        """curves: for each column, pairs of a bin's name and what it adds to the log-odds."""
        model = server.model
        curves = dict[str, list[tuple[str, float]]]()
        for at, (name, column) in enumerate(self.columns.items()):
            if model["used"][at]:
                curve = model["curve"][at].tolist()
                labels = _labels(column, model["edges"][at])
                curves[name] = [(label, curve[min(n, MISSING - 1)]) for n, label in enumerate(labels)]
                curves[name] += [("missing", curve[MISSING])] if curve[MISSING] else []
        return {"importance": self.shares((model["curve"].abs() * model["cover"]).sum(1)), "curves": curves}

    def _direction(self, sums: Tensor, penalty_KBB: Tensor, pull_KB: Tensor, fewest: int) -> Tensors:
        """Newton's step for the constant, then for each curve. Rare categories and rare missing values stay at 0."""
        gradient_KB, hessian_KB, people_KB = sums.unbind(2)
        base = -gradient_KB[0].sum() / hessian_KB[0].sum()
        gradient_KB = (gradient_KB + base * hessian_KB) * ~(_separate(penalty_KBB) & (people_KB < fewest))
        curve_KB = -torch.linalg.solve(hessian_KB.diag_embed() + penalty_KBB, gradient_KB + pull_KB)
        return Tensors(base=base - (curve_KB * hessian_KB).sum() / hessian_KB[0].sum(), curve=curve_KB)

    def _penalty(self, column: Column, size: int) -> Tensor:
        """(B, B), scaled so that it does not depend on the number of bins."""
        penalty = self.ridge * torch.eye(BINS, dtype=torch.float64)
        if not column.categories and size > 2:
            bends = torch.eye(size, dtype=torch.float64).diff(n=2, dim=0)
            penalty[:size, :size] = penalty[:size, :size] * 2 / size + self.smooth * size**3 * bends.T @ bends
        return penalty


def _separate(penalty_KBB: Tensor) -> Tensor:
    """(K, B): the bins that are not tied to a neighbour."""
    return (penalty_KBB != 0).sum(2) == 1


def _labels(column: Column, edges: Tensor) -> list[str]:
    if column.categories:
        return [column.labels.get(category, category) for category in column.categories]
    if not (starts := [f"{edge:g}" for edge in edges[edges < NEVER].tolist()]):
        return ["any value"]
    return [f"< {starts[0]}", *(f"{low} to < {high}" for low, high in pairwise(starts)), f"≥ {starts[-1]}"]
