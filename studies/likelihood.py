"""The likelihood of a site's rows for given weights, with the derivatives that Newton's method sums over sites."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError

# N = rows, P = terms, G = different times, E = events

MOST_LOG_RATE = 17.0  # 24 million expected events in one row
LEAST_LOG_RISK = -300.0  # compared with the highest; smaller risks would round to 0


class Likelihood(NamedTuple):
    """deviance: -2 times the logarithm. information (P, P) and score (P,) are of the weights.

    extreme: number of rows whose prediction was limited to keep the values finite. If there are any, the values are
    not exact.
    """

    deviance: Tensor
    score: Tensor
    information: Tensor
    extreme: Tensor

    def of_terms(self, places: list[int]) -> Likelihood:
        """Of the model that has only these terms."""
        return self._replace(score=self.score[places], information=self.information[places][:, places])


def linear(x: Tensor, y: Tensor, weights: Tensor) -> Likelihood:
    """x: (N, P). y: (N,)."""
    residual = y - x @ weights
    return _glm(x, residual, torch.ones_like(y), residual.square().sum())


def logistic(x: Tensor, y: Tensor, weights: Tensor) -> Likelihood:
    eta = x @ weights
    deviance = -2 * torch.nn.functional.logsigmoid(eta * (2 * y - 1)).sum()
    return _glm(x, y - eta.sigmoid(), eta.sigmoid() * (-eta).sigmoid(), deviance)


def poisson(x: Tensor, y: Tensor, weights: Tensor) -> Likelihood:
    if ((y < 0) | (y > 1e7)).any():
        raise OperatorError("a Poisson regression needs counts from 0 to 10 million: use --family linear")
    eta = x @ weights
    eta, extreme = eta.clamp(max=MOST_LOG_RATE), int((eta > MOST_LOG_RATE).sum())
    mean = eta.exp()
    return _glm(x, y - mean, mean, 2 * (torch.xlogy(y, y) - y * eta - (y - mean)).sum(), extreme)


def cox(x: Tensor, event: Tensor, weights: Tensor, time: Tensor) -> Likelihood:
    """The partial likelihood. Each site is a stratum with its own baseline hazard, so no sum contains an event's time.

    x: (N, P), the constant first. time: (N,) until the event or the end of observation. event: (N,), 1 if it happened.
    Ties: Efron 1977, "The Efficiency of Cox's Likelihood Function for Censored Data",
    doi:10.1080/01621459.1977.10480613.
    """
    order = torch.argsort(time, descending=True, stable=True)
    x, event = (x - x.mean(0))[order], event[order]  # a shift only changes the rounding errors
    eta = x @ weights
    _, group, sizes = torch.unique_consecutive(time[order], return_inverse=True, return_counts=True)
    eta = eta - (eta.max() if len(eta) else 0)  # a common factor of the risks cancels
    eta, extreme = eta.clamp(min=LEAST_LOG_RISK), (eta < LEAST_LOG_RISK).sum()
    risk = eta.exp()
    last = sizes.cumsum(0) - 1  # of each group; all rows up to there are at risk then
    events = event.nonzero()[:, 0]
    tied = torch.bincount(group[events], minlength=len(sizes))  # (G,)
    of_group = group[events]
    place = torch.arange(len(events)) - (tied.cumsum(0) - tied)[of_group]
    part = place / tied[of_group]  # (E,): how much of the tied risk has left already
    tied_risk = torch.zeros(len(sizes), dtype=x.dtype).index_add(0, of_group, risk[events])
    tied_x = torch.zeros(len(sizes), x.shape[1], dtype=x.dtype).index_add(0, of_group, risk[events, None] * x[events])
    at_risk = risk.cumsum(0)[last][of_group] - part * tied_risk[of_group]  # (E,)
    mean = ((risk[:, None] * x).cumsum(0)[last][of_group] - part[:, None] * tied_x[of_group]) / at_risk[:, None]
    each = torch.zeros(len(sizes), dtype=x.dtype).index_add(0, of_group, 1 / at_risk)
    left = torch.zeros(len(sizes), dtype=x.dtype).index_add(0, of_group, part / at_risk)
    share = each.flip(0).cumsum(0).flip(0)[group] - left[group] * event  # (N,): of each row in all risk sets
    information = (x * (risk * share)[:, None]).T @ x - mean.T @ mean
    information[0, 0] = len(x)  # the baseline replaces the constant, whose weight stays 0
    deviance = -2 * (eta[events] - at_risk.log()).sum()
    return Likelihood(deviance, x[events].sum(0) - mean.sum(0), information, extreme)


def _glm(x: Tensor, residual: Tensor, variance: Tensor, deviance: Tensor, extreme: int = 0) -> Likelihood:
    """Of a generalized linear model with its canonical link."""
    return Likelihood(deviance, x.T @ residual, (x * variance[:, None]).T @ x, torch.tensor(extreme))
