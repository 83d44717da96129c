"""95 % intervals of a model's metrics, and of the difference between two models."""

import math

import numpy as np

from .curves import Array, sigmoid

NORMAL_REACH = 1.959963984540054  # standard errors on each side of a 95 % interval
ERROR_METRICS = ("rmse", "mae", "r2", "loss")  # their ratios are positive, without an upper bound
COUNTED_METRICS = ("accuracy", "recall", "specificity", "precision")  # shares of correct predictions
SHARE_METRICS = (*COUNTED_METRICS, "auc", "dice")  # from 0 to 1, so a difference is from -1 to 1
TAIL = 0.025  # the probability on each side of a 95 % interval
# Near an AUC of 1, the variance comes from a few misplaced people, whom a sample may lack. So it counts two more of the
# rarer outcome, whom the models place this far apart. In simulations, that raises the coverage from 84 % to about 95 %.
UNSEEN_PLACEMENT = 0.2
ROUNDING = 1e-6  # a relative margin below this means that all people have the same difference


def ratio_interval(name: str, ratio: float, standard_error: float, people: int) -> Array:
    """Return the two ends of the interval for a metric's ratio.

    The interval is symmetric in the logarithm for errors, and in the log-odds for shares from 0 to 1. If all people
    have the same share, there is no standard error to use, and it is Wilson's interval for this number of people.
    """
    if name in ERROR_METRICS:
        return ratio * np.exp(np.array([-1, 1]) * _student_reach(people) * standard_error / (ratio or 1))
    if standard_error < 1e-7 or not 0 < ratio < 1:
        return wilson_interval(ratio, people)

    log_odds = math.log(ratio / (1 - ratio))
    margin = NORMAL_REACH * standard_error / (ratio * (1 - ratio))
    return sigmoid(log_odds + np.array([-margin, margin]))


def difference_interval(name: str, difference: float, variance: float, people: int, classes: int) -> Array:
    """Return the two ends of the interval for the paired difference of two models in a metric.

    An AUC is the mean over a number of `classes`. A misplaced person changes two: their own, and the mistaken one.
    """
    margin = _student_reach(people) * variance**0.5
    if name in SHARE_METRICS and margin < ROUNDING:
        return _unanimous_interval(difference, people)

    if margin < ROUNDING * abs(difference):
        margin = abs(difference)  # an error has no upper bound, so the interval must reach 0
    if name in COUNTED_METRICS:
        difference, margin = _with_two_more_people(difference, variance, people)
    elif name == "auc":
        changed_share = min(1, 2 / classes)
        margin = NORMAL_REACH * math.sqrt(variance + 2 * (changed_share * UNSEEN_PLACEMENT / people) ** 2)
    ends = difference + np.array([-margin, margin])
    return ends.clip(-1, 1) if name in SHARE_METRICS else ends


def _student_reach(people: int) -> float:
    """Return the standard errors on each side of the interval for a mean whose variance these people estimate."""
    from scipy.special import stdtrit  # slow to import

    return float(stdtrit(max(1, people - 1), 1 - TAIL))


def _with_two_more_people(difference: float, variance: float, people: int) -> tuple[float, float]:
    """Return the centre and the margin for a difference of proportions, as if each model had won for one more person.

    Without them, ten correct predictions of ten would add nothing to the variance.
    Source: Bonett and Price 2012, "Adjusted Wald confidence interval for a difference of binomial proportions based on
    paired data".
    """
    sum_of_squares = people * ((people - 1) * variance + difference**2)
    centre = people * difference / (people + 2)
    spread = (sum_of_squares + 2) / (people + 2) - centre**2
    return centre, NORMAL_REACH * math.sqrt(spread / (people + 2))


def _unanimous_interval(difference: float, people: int) -> Array:
    """Return the interval for a difference of shares that is the same for all these people.

    Some of the population may still differ from them, by as much as is possible. Clopper and Pearson's bound says how
    many. For a difference of 1, the interval excludes 0 from six people on, as McNemar's exact test does. Two models
    that agree on 30 people can still differ by 0.116.
    """
    least_agreeing = TAIL ** (1 / people)
    return least_agreeing * difference + (1 - least_agreeing) * np.array([-1.0, 1.0])


def wilson_interval(share: float, people: int) -> Array:
    """Return the score interval for a share.

    Source: Wilson 1927, "Probable Inference, the Law of Succession, and Statistical Inference".
    """
    z2_per_person = NORMAL_REACH**2 / people
    binomial_variance = max(0, share * (1 - share))
    margin = math.sqrt(z2_per_person * binomial_variance + z2_per_person**2 / 4)
    ends = (share + z2_per_person / 2 + np.array([-margin, margin])) / (1 + z2_per_person)
    return ends.clip(0, 1)
