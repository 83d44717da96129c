"""Additive curves: the log-odds are a sum of one smooth curve per column, fitted from summed histograms.

Each sum gives every curve a damped Newton step on the logistic loss, with a penalty on differences between its bins.
"""

from collections.abc import Mapping
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from murmur import Server, Tensors
from murmur.studies.bins import CATEGORY_BINS, NEVER, USUAL_BINS, blur_log_odds, count_bins, round_counts, slots_for
from murmur.studies.disclosure.analysis import limit_of
from murmur.studies.risk_model import RiskModel, Rows, Shapes
from murmur.tables.columns import Column

# N = rows, K = columns, B = slots of a column

SLOTS = slots_for(USUAL_BINS)


class Curves(RiskModel):
    """A risk model with one curve for each column.

    The model's `curve` (K, B) has what each bin adds to the log-odds, and `cover` (K, B) its rounded number of people.

    Attributes:
        rounds: The number of steps.
        rate: The share of a Newton step to take. Columns move together, so correlated ones would overshoot with a whole
            step.
        ridge: The weight of the penalty on a curve's size.
        smooth: The weight of the penalty on its curvature.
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
        flat_KB = torch.zeros(len(self.columns), SLOTS, dtype=torch.float64)
        return Tensors(curve=flat_KB, cover=flat_KB.clone())

    def shapes(self, model: Tensors, step: int) -> Shapes:
        return {"sums": (len(self.columns), SLOTS, 3), "loss": ()}

    def sums(self, model: Tensors, rows: Rows, step: int) -> Tensors:
        """Return a site's loss, and its (K, B, 3) sums of gradients, Hessians and people in each bin."""
        log_odds = self.log_odds(model, rows.bins)
        derivatives_N3 = rows.derivatives(log_odds)
        by_column = [derivatives_N3.new_zeros(SLOTS, 3).index_add_(0, bins, derivatives_N3) for bins in rows.bins.T]
        return Tensors(
            sums=torch.stack(by_column),
            loss=torch.nn.functional.binary_cross_entropy_with_logits(log_odds, rows.outcomes, reduction="sum"),
        )

    def improve(self, server: Server, total: Tensors, step: int) -> None:
        """Take a damped Newton step from the best model so far. The last step returns to that model and rounds it.

        The server's state keeps the `best` model, its penalized `loss`, the Newton `direction` from it, and the current
        `rate`. The model's `base` is the intercept.
        """
        model = server.model
        state = server.state
        _, hessian_KB, people_KB = total["sums"].unbind(2)
        penalty_KBB = torch.stack(
            [*map(self._penalty, self.columns.values(), count_bins(model["edges"]), strict=False)]
        )
        penalty_gradient_KB = torch.einsum("kab,kb->ka", penalty_KBB, model["curve"])

        loss = float(total["loss"] + (model["curve"] * penalty_gradient_KB).sum() / 2)
        if loss > state.get("loss", loss):  # the last step overshot: repeat it at half the length
            state["rate"] /= 2
        else:
            state["loss"] = loss
            state["best"] = Tensors(base=model["base"], curve=model["curve"])
            min_people = self.min_people_per_value(model)
            state["direction"] = _newton_direction(total["sums"], penalty_KBB, penalty_gradient_KB, min_people)

        is_last_step = step + 1 == self.steps
        rate = 0 if is_last_step else state["rate"]
        model |= state["best"] + state["direction"] * rate
        model["cover"] = round_counts(people_KB)

        if is_last_step:
            # With all digits, a bin's value would give away its rows and events. A number's neighbouring bins blur
            # each other, so two decimals are coarse enough for them.
            blurred_KB = blur_log_odds(model["curve"], hessian_KB + self.ridge, limit_of(model))
            curve_KB = torch.where(_untied_bins(penalty_KBB), blurred_KB, model["curve"].round(decimals=2))
            model["curve"] = curve_KB + 0.0  # turns -0.0 into 0.0

    def log_odds(self, model: Mapping[str, Tensor], bins: Tensor) -> Tensor:
        return model["base"] + model["curve"].T.gather(0, bins).sum(1)

    def findings(self, server: Server) -> dict[str, Any]:
        """Return each column's importance, and its curve as pairs of a bin's label and what it adds to the log-odds."""
        model = server.model
        curves: dict[str, list[tuple[str, float]]] = {}
        for index, (name, column) in enumerate(self.columns.items()):
            if model["used"][index]:
                curves[name] = _labelled_curve(column, model["edges"][index], model["curve"][index].tolist())

        importance_K = (model["curve"].abs() * model["cover"]).sum(1)
        return {"importance": self.shares(importance_K), "curves": curves}

    def _penalty(self, column: Column, size: int) -> Tensor:
        """Return the (B, B) penalty of a column with `size` bins. A number's is scaled so that it suits any size."""
        penalty = self.ridge * torch.eye(SLOTS, dtype=torch.float64)
        if not column.categories and size > 2:
            second_differences = torch.eye(size, dtype=torch.float64).diff(n=2, dim=0)
            curvature = self.smooth * size**3 * second_differences.T @ second_differences
            penalty[:size, :size] = penalty[:size, :size] * 2 / size + curvature
        return penalty


def _newton_direction(sums_KB3: Tensor, penalty_KBB: Tensor, penalty_gradient_KB: Tensor, min_people: int) -> Tensors:
    """Return Newton's step for the intercept, and then for each curve on its own.

    Categories and missing values with fewer than `min_people` people stay at 0.
    """
    gradient_KB, hessian_KB, people_KB = sums_KB3.unbind(2)
    total_hessian = hessian_KB[0].sum()  # the bins of any one column have all rows
    base_step = -gradient_KB[0].sum() / total_hessian

    is_rare_KB = _untied_bins(penalty_KBB) & (people_KB < min_people)
    gradient_KB = (gradient_KB + base_step * hessian_KB) * ~is_rare_KB
    curve_step_KB = -torch.linalg.solve(hessian_KB.diag_embed() + penalty_KBB, gradient_KB + penalty_gradient_KB)

    # The intercept makes up for the curves' mean shift of the log-odds.
    mean_shift = (curve_step_KB * hessian_KB).sum() / total_hessian
    return Tensors(base=base_step - mean_shift, curve=curve_step_KB)


def _untied_bins(penalty_KBB: Tensor) -> Tensor:
    """Return the (K, B) mask of the bins that the penalty does not tie to a neighbour, such as categories."""
    return (penalty_KBB != 0).sum(2) == 1


def _labelled_curve(column: Column, edges: Tensor, curve: list[float]) -> list[tuple[str, float]]:
    """Return each bin's label with its value. Missing values are listed only if they have an effect."""
    last_bin = CATEGORY_BINS - 1  # further categories share it
    points = [(label, curve[min(index, last_bin)]) for index, label in enumerate(_bin_labels(column, edges))]
    if effect_of_missing := curve[-1]:
        points.append(("missing", effect_of_missing))
    return points


def _bin_labels(column: Column, edges: Tensor) -> list[str]:
    if column.categories:
        return [column.labels.get(category, category) for category in column.categories]
    starts = [f"{edge:g}" for edge in edges[edges < NEVER].tolist()]
    if not starts:
        return ["any value"]
    inner = [f"{low} to < {high}" for low, high in pairwise(starts)]
    return [f"< {starts[0]}", *inner, f"≥ {starts[-1]}"]
