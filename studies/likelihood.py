"""The likelihood of a site's rows for given coefficients, with the derivatives that Newton's method sums over sites.

Each family has a function that takes the site's rows, the (P,) coefficients, and `site_intercept`. If that is true,
the site first fits its own intercept for these coefficients, and the result is the profile likelihood of the others.
The site's intercept never leaves the function. As in the literature, `eta` is the linear predictor.
"""

from typing import NamedTuple

import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError

# N = rows, P = terms, E = events, G = distinct times of events

MOST_LOG_RATE = 17.0  # 24 million expected events in one row
LEAST_LOG_RISK = -300.0  # compared with the highest; smaller risks would round to 0
CERTAIN = 1e4  # log-odds or log-rate that stands for infinity


class Sample(NamedTuple):
    """A site's complete rows.

    Attributes:
        x: The (N, P) design matrix, with the intercept first. All other fields are (N,).
        y: The outcome, which is 1 for an event.
        offset: What is added to the linear predictor without a coefficient.
        row_weight: The row's weight.
        time: In a Cox regression, the row is at risk up to and including this time.
        entry: In a Cox regression, the row is at risk after this time.
        people: The number of the row's person.
        stratum: In a Cox regression with strata, the number of the row's stratum.
    """

    x: Tensor
    y: Tensor
    offset: Tensor
    row_weight: Tensor
    time: Tensor
    entry: Tensor
    people: Tensor
    stratum: Tensor | None = None

    def periods_at_risk(self) -> tuple[Tensor, Tensor]:
        """Return `entry` and `time` on a scale on which rows of different strata are never at risk together.

        Only the order of times matters to a Cox regression, so each stratum can follow the one before it.
        """
        if self.stratum is None:
            return self.entry, self.time
        distinct_times, ranks_2N = torch.stack([self.entry, self.time]).unique(return_inverse=True)
        entry, time = ranks_2N + self.stratum * len(distinct_times)
        return entry, time


class Likelihood(NamedTuple):
    """A likelihood with its derivatives by the coefficients. Every field can be summed over sites.

    Attributes:
        deviance: -2 times the log-likelihood, up to a constant. In a linear regression, the residual sum of squares.
        score: The (P,) gradient of the log-likelihood.
        information: The (P, P) negative Hessian of the log-likelihood.
        extreme: The number of rows whose prediction was limited to keep the values finite. If there are any, the other
            fields are not exact.
    """

    deviance: Tensor
    score: Tensor
    information: Tensor
    extreme: Tensor

    def of_terms(self, terms: list[int]) -> Likelihood:
        """Return the likelihood with the derivatives for only the terms with these indices."""
        return self._replace(score=self.score[terms], information=self.information[terms][:, terms])


class Evaluation(NamedTuple):
    """A site's likelihood, with values for single rows, which stay at the site.

    Attributes:
        likelihood: The sums over the site's rows.
        scores: (N, P) each row's part of the score, for robust standard errors.
        means: (N,) the expected outcomes. In a Cox regression, the hazards relative to the site's highest.
        residuals: (N,) Pearson residuals. In a Cox regression, (E, P) Schoenfeld residuals in the order of the rows.
    """

    likelihood: Likelihood
    scores: Tensor
    means: Tensor
    residuals: Tensor


def linear(rows: Sample, coefficients: Tensor, site_intercept: bool) -> Evaluation:
    """Evaluate a linear regression, as if the variance of its residuals were 1."""
    eta = rows.x @ coefficients + rows.offset
    if site_intercept:
        mean_residual = rows.row_weight @ (rows.y - eta) / rows.row_weight.sum()
        eta = eta + mean_residual

    squared_residuals = (rows.y - eta).square()
    return _evaluate_glm(rows, eta, torch.ones_like(eta), squared_residuals, site_intercept)


def logistic(rows: Sample, coefficients: Tensor, site_intercept: bool) -> Evaluation:
    """Evaluate a logistic regression."""
    eta = rows.x @ coefficients + rows.offset
    signs = 2 * rows.y - 1  # 1 for an event, otherwise -1
    if site_intercept:
        # If all outcomes are the same, the site's intercept is infinite and predicts them with certainty.
        has_both_outcomes = 0 < rows.y.sum() < len(eta)
        eta = eta + _fit_logistic_intercept(rows, eta) if has_both_outcomes else CERTAIN * signs

    deviances = -2 * torch.nn.functional.logsigmoid(eta * signs)
    risk = eta.sigmoid()
    variance = risk * (-eta).sigmoid()  # risk * (1 - risk), but precise for risks near 1
    return _evaluate_glm(rows, risk, variance, deviances, site_intercept)


def poisson(rows: Sample, coefficients: Tensor, site_intercept: bool) -> Evaluation:
    """Evaluate a Poisson regression. Raise OperatorError if a count is negative or too large."""
    counts = rows.y
    if ((counts < 0) | (counts > 1e7)).any():
        raise OperatorError("a Poisson regression needs counts from 0 to 10 million: use --family linear")

    eta = rows.x @ coefficients + rows.offset
    if site_intercept:
        # The site's intercept makes the expected counts add up to the observed ones, which may be 0.
        log_observed = (rows.row_weight @ counts).log()
        log_expected = (eta + rows.row_weight.log()).logsumexp(0)
        eta = (eta + log_observed - log_expected).clamp(min=-CERTAIN)

    extreme = int((eta > MOST_LOG_RATE).sum())
    eta = eta.clamp(max=MOST_LOG_RATE)
    mean = eta.exp()
    variance = mean
    deviances = 2 * (torch.xlogy(counts, counts) - counts * eta - (counts - mean))
    return _evaluate_glm(rows, mean, variance, deviances, site_intercept, extreme)


def cox(rows: Sample, coefficients: Tensor, site_intercept: bool) -> Evaluation:
    """Evaluate the partial likelihood of a Cox regression.

    Each site is a stratum with its own baseline hazard, so no sum contains an event's time, and `site_intercept` makes
    no difference. With a row's risk r = weight * exp(eta), each event has a risk set with the total risk S0 and the
    risk-weighted mean m of x. Then, with sums over the events:

        log-likelihood = sum of weight * eta - sum of w * log(S0)
        score          = sum of weight * (x - m)
        information    = sum of w * (the risk-weighted covariance of x in the risk set)

    Ties follow Efron: for the k-th of d tied events, from 0, the share k / d of all their risk has left the risk set.
    Here w is the mean weight of the tied events, and the score uses the mean of their m.

    Sources: Efron 1977, "The Efficiency of Cox's Likelihood Function for Censored Data",
    doi:10.1080/01621459.1977.10480613. For weights and residuals, Therneau and Grambsch 2000, "Modeling Survival Data".
    """
    x = rows.x - rows.x.mean(0)  # a shift only changes the rounding errors
    eta = x @ coefficients + rows.offset
    eta = eta - (eta.max() if len(eta) else 0)  # a common factor of the risks cancels
    extreme = (eta < LEAST_LOG_RISK).sum()
    eta = eta.clamp(min=LEAST_LOG_RISK)
    risk_N1 = (rows.row_weight * eta.exp())[:, None]

    risk_sets = _RiskSets(rows)
    events = risk_sets.events
    total_risk_E1, mean_x_EP = risk_sets.total_risk_and_mean(risk_N1, x)
    event_weight_E = rows.row_weight[events]
    tied_weight_E1 = risk_sets.mean_over_ties(event_weight_E[:, None])

    # The baseline hazard rises by w / S0 at each event. Each row accumulates these steps while it is at risk, both
    # as they are and multiplied by m.
    hazard_steps = torch.cat([tied_weight_E1, tied_weight_E1 * mean_x_EP], 1) / total_risk_E1
    accumulated = risk_sets.sum_while_at_risk(hazard_steps)
    hazard_N1 = accumulated[:, :1]
    hazard_times_mean_NP = accumulated[:, 1:]

    # The covariances are second moments minus squared means. The second moments are summed by row instead of by event,
    # which needs no (P, P) matrix for each event.
    second_moments = (x * risk_N1 * hazard_N1).T @ x
    information = second_moments - (tied_weight_E1 * mean_x_EP).T @ mean_x_EP
    information[0, 0] = rows.row_weight.sum()  # the baseline hazard replaces the intercept, whose coefficient stays 0

    # A row's score residual has a part for its time at risk, and a part for its event if it has one.
    schoenfeld_EP = x[events] - risk_sets.mean_over_ties(mean_x_EP)
    at_risk_part_NP = risk_N1 * (hazard_times_mean_NP - x * hazard_N1)
    scores_NP = at_risk_part_NP.index_add(0, events, event_weight_E[:, None] * schoenfeld_EP)

    log_likelihood = event_weight_E @ eta[events] - (tied_weight_E1 * total_risk_E1.log()).sum()
    likelihood = Likelihood(-2 * log_likelihood, event_weight_E @ schoenfeld_EP, information, extreme)
    return Evaluation(likelihood, scores_NP, means=eta.exp(), residuals=schoenfeld_EP[events.argsort()])


class _RiskSets:
    """Which of a site's rows are at risk at each event, with Efron's handling of ties.

    The G distinct times of events are numbered from 0 in rising order. A row is at risk at an unbroken range of them,
    so sums over risk sets are differences of cumulative sums.

    Attributes:
        events: (E,) the indices of the rows with an event, by rising time. All values for events have this order.
    """

    def __init__(self, rows: Sample) -> None:
        entry_N, time_N = rows.periods_at_risk()
        events = rows.y.nonzero()[:, 0]
        self.events = events[time_N[events].argsort(stable=True)]
        times_G, time_index_E, ties_G = torch.unique_consecutive(
            time_N[self.events], return_inverse=True, return_counts=True
        )
        self._time_count = len(times_G)
        self._time_index_E = time_index_E
        self._ties_E = ties_G[time_index_E]  # the number of events at the same time, including this one

        # A row is at risk at the times with the numbers from its start to just below its stop.
        self._start_N = torch.searchsorted(times_G, entry_N, right=True)
        self._stop_N = torch.searchsorted(times_G, time_N, right=True)

        # For the k-th of d tied events, from 0, the share k / d of each of the d has left the risk set.
        earlier_events_G = ties_G.cumsum(0) - ties_G
        rank_among_ties_E = torch.arange(len(events)) - earlier_events_G[time_index_E]
        self._departed_E1 = (rank_among_ties_E.double() / self._ties_E)[:, None]

    def total_risk_and_mean(self, risk_N1: Tensor, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return the (E, 1) total risk of each event's risk set, and the (E, P) risk-weighted mean of x in it."""
        moments = torch.cat([risk_N1, risk_N1 * x], 1)  # the risk in column 0, then the risk times x
        of_tied_events = self._sum_over_ties(moments[self.events])

        # At risk at a time are the rows that stop after it, minus those that also start after it.
        stops_minus_starts = self._sum_by_time(self._stop_N, moments) - self._sum_by_time(self._start_N, moments)
        from_each_time_on = stops_minus_starts.flip(0).cumsum(0).flip(0)
        at_risk = from_each_time_on[self._time_index_E + 1] - self._departed_E1 * of_tied_events

        # With late entry, the subtraction can round to 0. But the tied events that have not left are always at risk.
        least_risk_E1 = (1 - self._departed_E1) * of_tied_events[:, :1]
        total_risk_E1 = at_risk[:, :1].maximum(least_risk_E1)
        return total_risk_E1, at_risk[:, 1:] / total_risk_E1

    def sum_while_at_risk(self, event_values: Tensor) -> Tensor:
        """Return for each row the sum of the values of the events at which it is at risk.

        At its own time, a row with an event only gets the share of each value for which it has not left the risk set.
        """
        before_each_time = self._sum_by_time(self._time_index_E + 1, event_values).cumsum(0)
        sums = before_each_time[self._stop_N] - before_each_time[self._start_N]
        after_leaving = self._sum_over_ties(self._departed_E1 * event_values)
        return sums.index_add(0, self.events, -after_leaving)

    def mean_over_ties(self, event_values: Tensor) -> Tensor:
        """Return for each event the mean of the values of all events at its time."""
        return self._sum_over_ties(event_values) / self._ties_E[:, None]

    def _sum_over_ties(self, event_values: Tensor) -> Tensor:
        return self._sum_by_time(self._time_index_E, event_values)[self._time_index_E]

    def _sum_by_time(self, time_index: Tensor, values: Tensor) -> Tensor:
        """Add up the lines of a matrix by their number of a time, from 0 to G, into G + 1 lines."""
        return values.new_zeros(self._time_count + 1, values.shape[1]).index_add(0, time_index, values)


def _evaluate_glm(
    rows: Sample, mean: Tensor, variance: Tensor, deviances: Tensor, site_intercept: bool, extreme: int = 0
) -> Evaluation:
    """Evaluate a generalized linear model with its canonical link.

    With this link, the score is X' (weight * (y - mean)), and the information is X'WX with W = weight * variance.
    Source: McCullagh and Nelder 1989, "Generalized Linear Models".

    Args:
        rows: The site's rows.
        mean: (N,) the expected outcomes.
        variance: (N,) the family's variance function at these means.
        deviances: (N,) each row's deviance, before weighting.
        site_intercept: Whether the means include an intercept that the site has fitted for itself.
        extreme: The number of rows whose prediction was limited.
    """
    x = rows.x
    working_weights = rows.row_weight * variance
    residuals = rows.y - mean
    if site_intercept:
        # Centring gives the score and the information of the profile likelihood.
        weighted_mean = working_weights @ x / working_weights.sum()
        x = x - weighted_mean.nan_to_num()

    information = (x * working_weights[:, None]).T @ x
    if site_intercept:
        # The common intercept is not estimated. A positive entry on the diagonal keeps the matrix invertible.
        information[0] = 0
        information[:, 0] = 0
        information[0, 0] = rows.row_weight.sum()

    scores = x * (rows.row_weight * residuals)[:, None]
    likelihood = Likelihood(rows.row_weight @ deviances, scores.sum(0), information, torch.tensor(extreme))
    pearson_residuals = (residuals * (rows.row_weight / variance).sqrt()).nan_to_num()
    return Evaluation(likelihood, scores, mean, pearson_residuals)


def _fit_logistic_intercept(rows: Sample, eta: Tensor) -> float:
    """Return the intercept that, added to `eta`, makes a site's weighted risks add up to its weighted events.

    This is Newton's method inside a shrinking interval. A step that would leave the interval is replaced by bisection.
    The site must have both outcomes.
    """
    events = rows.row_weight @ rows.y
    overall_log_odds = (events / rows.row_weight.sum()).logit()
    low = float(overall_log_odds - eta.max())  # here no row's risk is above the share of events
    high = float(overall_log_odds - eta.min())  # and here none is below it
    intercept = float(overall_log_odds - eta.mean())

    for _ in range(200):
        risk = (eta + intercept).sigmoid()
        score = events - rows.row_weight @ risk
        information = rows.row_weight @ (risk * (1 - risk))
        step = float(score / information)
        if abs(step) < 1e-9:
            return intercept + step

        if step > 0:
            low = intercept
        else:
            high = intercept
        proposal = intercept + step
        intercept = proposal if low < proposal < high else (low + high) / 2
    return intercept
