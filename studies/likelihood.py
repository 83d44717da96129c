"""The likelihood of a site's rows for given weights, with the derivatives that Newton's method sums over sites."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError

# N = rows, P = terms, G = different times of events, E = events

MOST_LOG_RATE = 17.0  # 24 million expected events in one row
LEAST_LOG_RISK = -300.0  # compared with the highest; smaller risks would round to 0
CERTAIN = 1e4  # log-odds or log-rate that stands for infinity


class Sample(NamedTuple):
    """A site's complete rows. x: (N, P), the constant first; the others are (N,).

    share: the row's weight. A row is at risk after `entry`, up to and including `time`.
    """

    x: Tensor
    y: Tensor
    offset: Tensor
    share: Tensor
    time: Tensor
    entry: Tensor
    people: Tensor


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


class Evaluation(NamedTuple):
    """A site's likelihood, with what stays at the site. scores: (N, P), each row's part of the score.

    means: (N,) expected outcomes. residuals: Pearson's (N,), or in a Cox regression Schoenfeld's (E, P).
    """

    likelihood: Likelihood
    scores: Tensor
    means: Tensor
    residuals: Tensor


def linear(rows: Sample, weights: Tensor, within: bool) -> Evaluation:
    """within: the site has its own intercept, which is fitted for these weights and never leaves this function."""
    eta = rows.x @ weights + rows.offset
    if within:
        eta = eta + rows.share @ (rows.y - eta) / rows.share.sum()
    return _glm(rows, eta, torch.ones_like(eta), (rows.y - eta).square(), within)


def logistic(rows: Sample, weights: Tensor, within: bool) -> Evaluation:
    eta = rows.x @ weights + rows.offset
    if within:
        eta = eta + _log_odds(rows, eta) if 0 < rows.y.sum() < len(eta) else CERTAIN * (2 * rows.y - 1)
    deviances = -2 * torch.nn.functional.logsigmoid(eta * (2 * rows.y - 1))
    return _glm(rows, eta.sigmoid(), eta.sigmoid() * (-eta).sigmoid(), deviances, within)


def poisson(rows: Sample, weights: Tensor, within: bool) -> Evaluation:
    if (((y := rows.y) < 0) | (y > 1e7)).any():
        raise OperatorError("a Poisson regression needs counts from 0 to 10 million: use --family linear")
    eta = rows.x @ weights + rows.offset
    if within:
        eta = (eta + (rows.share @ y).log() - (eta + rows.share.log()).logsumexp(0)).clamp(min=-CERTAIN)
    eta, extreme = eta.clamp(max=MOST_LOG_RATE), int((eta > MOST_LOG_RATE).sum())
    mean = eta.exp()
    return _glm(rows, mean, mean, 2 * (torch.xlogy(y, y) - y * eta - (y - mean)), within, extreme)


def cox(rows: Sample, weights: Tensor, within: bool) -> Evaluation:
    """The partial likelihood. Each site is a stratum with its own baseline hazard, so no sum contains an event's time.

    Ties: Efron 1977, "The Efficiency of Cox's Likelihood Function for Censored Data",
    doi:10.1080/01621459.1977.10480613. Weights and residuals: Therneau and Grambsch 2000, "Modeling Survival Data".
    """
    x, share = rows.x - rows.x.mean(0), rows.share  # a shift only changes the rounding errors
    eta = x @ weights + rows.offset
    eta = eta - (eta.max() if len(eta) else 0)  # a common factor of the risks cancels
    eta, extreme = eta.clamp(min=LEAST_LOG_RISK), (eta < LEAST_LOG_RISK).sum()
    events = rows.y.nonzero()[:, 0]
    events = events[rows.time[events].argsort(stable=True)]
    times, group, tied = torch.unique_consecutive(rows.time[events], return_inverse=True, return_counts=True)
    first, end = (torch.searchsorted(times, one, right=True) for one in (rows.entry, rows.time))  # of the times at risk
    part = ((torch.arange(len(events)) - (tied.cumsum(0) - tied)[group]).double() / tied[group])[:, None]  # has left

    def totals(index: Tensor, values: Tensor) -> Tensor:
        return values.new_zeros(len(times) + 1, values.shape[1]).index_add(0, index, values)

    def tied_mean(values: Tensor) -> Tensor:
        return totals(group, values)[group] / tied[group, None]

    risk = (share * eta.exp())[:, None]
    moments = torch.cat([risk, risk * x], 1)
    own = totals(group, moments[events])[group]
    at_risk = (totals(end, moments) - totals(first, moments)).flip(0).cumsum(0).flip(0)[group + 1] - part * own
    size = at_risk[:, :1].maximum((1 - part) * own[:, :1])  # late entry subtracts, which can round to 0
    mean = at_risk[:, 1:] / size
    count = tied_mean(share[events, None])
    steps = torch.cat([count, count * mean], 1) / size  # (E, 1 + P): of the cumulative hazard
    cumulative = totals(group + 1, steps).cumsum(0)
    exposure = (cumulative[end] - cumulative[first]).index_add(0, events, -totals(group, part * steps)[group])
    information = (x * risk * exposure[:, :1]).T @ x - (count * mean).T @ mean
    information[0, 0] = share.sum()  # the baseline replaces the constant, whose weight stays 0
    residuals = x[events] - tied_mean(mean)
    scores = (risk * (exposure[:, 1:] - x * exposure[:, :1])).index_add(0, events, share[events, None] * residuals)
    deviance = -2 * (share[events] @ eta[events] - (count * size.log()).sum())
    likelihood = Likelihood(deviance, share[events] @ residuals, information, extreme)
    return Evaluation(likelihood, scores, eta.exp(), residuals[events.argsort()])


def _glm(rows: Sample, mean: Tensor, variance: Tensor, deviances: Tensor, within: bool, extreme: int = 0) -> Evaluation:
    """Of a generalized linear model with its canonical link."""
    x = rows.x
    working = rows.share * variance
    residuals = rows.y - mean
    if within:  # centring gives the score and the information of the profile likelihood
        x = x - (working @ x / working.sum()).nan_to_num()
    information = (x * working[:, None]).T @ x
    if within:
        information[0], information[:, 0], information[0, 0] = 0, 0, rows.share.sum()
    scores = x * (rows.share * residuals)[:, None]
    likelihood = Likelihood(rows.share @ deviances, scores.sum(0), information, torch.tensor(extreme))
    return Evaluation(likelihood, scores, mean, (residuals * (rows.share / variance).sqrt()).nan_to_num())


def _log_odds(rows: Sample, eta: Tensor) -> float:
    """The intercept with which the risks add up to the events: Newton's method inside a shrinking interval."""
    events = rows.share @ rows.y
    middle = (events / rows.share.sum()).logit()
    low = float(middle - eta.max())
    high = float(middle - eta.min())
    intercept = float(middle - eta.mean())
    for _ in range(200):
        risk = (eta + intercept).sigmoid()
        step = float((events - rows.share @ risk) / (rows.share @ (risk * (1 - risk))))
        if abs(step) < 1e-9:
            return intercept + step
        low, high = (intercept, high) if step > 0 else (low, intercept)
        intercept = intercept + step if low < intercept + step < high else (low + high) / 2
    return intercept
