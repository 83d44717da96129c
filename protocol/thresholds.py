"""Number of neighbours and threshold of masked rounds, with error bounds for cohorts of any size.

In a small cohort, all clients mask with each other. In a large one, each client masks with its k neighbours on a ring
in random order (`privacy.graph`), and t of the k + 1 shares of its secrets (it holds one itself) reconstruct them. This
file finds the smallest k and t for which the round is secure and succeeds, except with the stated probabilities.
The graph is that of Bell et al. 2020, "Secure Single-Server Aggregation with (Poly)Logarithmic Overhead",
doi:10.1145/3372297.3417885; docs/secure-aggregation.md explains the bounds.

    n clients, of which c collude with a malicious coordinator and d drop out; both placed at random on the ring
    k neighbours of each, h = k/2 on either side; t shares that unmask
"""

from __future__ import annotations

import math
from bisect import bisect_left
from functools import lru_cache
from typing import NamedTuple

COMPLETE = 50  # clients up to which all mask with each other
MOST = 1000  # largest number of neighbours to try
PRIVACY, CORRECTNESS = 2.0**-40, 2.0**-20  # probabilities that a round reveals too much, and that it fails


class MaskGraph(NamedTuple):
    """degree: number of neighbours, 0 for all clients; threshold: number of shares that unmask."""

    degree: int
    threshold: int


def default_threshold(n: int) -> int:
    """Number of shares that unmask a secret with n holders: two thirds plus one.

    Secure against a malicious coordinator with c colluding clients while 2t > n + c, so up to (n - 1) // 3 of them. Up
    to n - t clients may drop out.
    """
    return 2 * n // 3 + 1


def holders(n: int, degree: int) -> int:
    """How many clients hold a share of one client's secrets: its neighbours and itself."""
    return min(degree + 1, n) if degree else n


def fewest(n: int, degree: int, threshold: int, min_clients: int) -> int:
    """The minimum number of clients, of n, for a round to continue: the same share as t of one client's holders."""
    return max(min_clients, -(-n * threshold // holders(n, degree)))


@lru_cache(maxsize=256)
def mask_graph(n: int, corrupt: float, dropout: float) -> MaskGraph:
    """The graph of n clients: complete up to 50 or if no other is secure, else with the smallest secure degree.

    corrupt, dropout: the shares of the clients that may collude, and that may drop out.
    """
    for k in range(2, min(n - 1, MOST + 1) if n > COMPLETE else 0, 2):
        thresholds = range(k // 2 + 1, k + 2)
        safe = bisect_left(thresholds, True, key=lambda t, k=k: exposure(n, k, t, corrupt) <= PRIVACY)
        lame = bisect_left(thresholds, True, key=lambda t, k=k: failure(n, k, t, dropout) > CORRECTNESS)
        if safe < lame:
            return MaskGraph(k, thresholds[safe])
    return MaskGraph(0, default_threshold(n))


def exposure(n: int, degree: int, threshold: int, corrupt: float) -> float:
    """Bound on the probability that a malicious coordinator learns more than the sum of all honest clients.

    It may present a roster with the minimum number of clients, including all that collude. Then it needs one of:
    - both secrets of one honest client: of its k + 1 holders, c' of them corrupt, t - c' honest ones each must reveal
      one and t - c' others the other, so c' >= 2t - k - 1;
    - the ring cut in two places. A cut takes h clients in a row of which none is honest and still counted. The honest
      ones among them were dropped with the help of t holders outside the row. At most h + 1 of these and the corrupt
      clients of the row exist, so the row has at least t - h - 1 corrupt ones.
    """
    c = _count(n, corrupt)
    h = degree // 2
    there = fewest(n, degree, threshold, 0)
    if there <= degree + 1:  # the roster is a complete graph
        return float(2 * threshold <= degree + 1 + c)
    both = (there - c) * tail(there - 1, c, degree, 2 * threshold - degree - 1)
    row = there * tail(there, c, h, threshold - h - 1)
    return both + row * row / 2  # the numbers of corrupt clients in two rows are negatively associated


def failure(n: int, degree: int, threshold: int, dropout: float) -> float:
    """Bound on the probability that some client's secret can't be reconstructed, and therefore the sum."""
    d = _count(n, dropout)
    stays, leaves = degree + 2 - threshold, degree + 1 - threshold  # number of lost neighbours that is too many
    return (n - d) * tail(n - 1, d, degree, stays) + (d and d * tail(n - 1, d - 1, degree, leaves))


def tail(n: int, marked: int, drawn: int, least: int) -> float:
    """P(X >= least) for the number X of marked ones among `drawn` of n, drawn without replacement.

    The terms are summed from the first one; scipy's quantiles of this distribution are wrong for n >= 10^4.
    """
    x = max(least, 0, drawn + marked - n)
    most = min(marked, drawn)
    if x > most:
        return 0.0
    if x < (drawn + 1) * (marked + 1) // (n + 2):  # below the mode, the other tail is the smaller one
        return 1.0 - tail(n, n - marked, drawn, drawn - x + 1)
    term = math.exp(_log_choose(marked, x) + _log_choose(n - marked, drawn - x) - _log_choose(n, drawn))
    total = 0.0
    while x <= most and term > total * 1e-17:
        total += term
        term *= (marked - x) * (drawn - x) / ((x + 1) * (n - marked - drawn + x + 1))
        x += 1
    return min(total, 1.0)


def _log_choose(n: int, k: int) -> float:
    return math.lgamma(n + 1) - math.lgamma(k + 1) - math.lgamma(n - k + 1)


def _count(n: int, share: float) -> int:
    return math.ceil(round(n * share, 9))  # 0.07 * 100 is 7.000000000000001
