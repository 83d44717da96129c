"""Number of neighbours and threshold of masked rounds, with error bounds for cohorts of any size.

In a small cohort, all clients mask with each other. In a large one, each client masks with its k neighbours on a ring
in random order (`privacy.graph`), and t of the k + 1 shares of its secrets (it holds one itself) reconstruct them. This
file finds the smallest k and t for which the round is secure and succeeds, except with the stated probabilities.
The graph is that of Bell et al. 2020, "Secure Single-Server Aggregation with (Poly)Logarithmic Overhead",
doi:10.1145/3372297.3417885; docs/reference/secure-aggregation.md explains the bounds.

    n clients, of which c collude with a malicious coordinator and d drop out; both placed at random on the ring
    k neighbours of each, h = k/2 on either side; t shares that unmask
"""

import math
from bisect import bisect_left
from functools import lru_cache
from typing import NamedTuple

MAX_COMPLETE_GRAPH = 50  # clients up to which all mask with each other
MAX_DEGREE = 1000  # largest number of neighbours to try
CORRUPT = 0.1  # share of a larger cohort that every site assumes to collude with the coordinator
PRIVACY = 2.0**-40  # accepted probability that a round reveals too much
CORRECTNESS = 2.0**-20  # accepted probability that a round fails


class MaskGraph(NamedTuple):
    """Who masks with whom in a round.

    Attributes:
        degree: The number of each client's neighbours; 0 for all other clients.
        threshold: The number of shares that reconstruct a secret.
    """

    degree: int
    threshold: int


def default_threshold(n: int) -> int:
    """Return the number of shares that reconstruct a secret with n holders: two thirds plus one.

    This threshold t is secure against a malicious coordinator with c colluding clients while 2t > n + c, so for up to
    (n - 1) // 3 of them. Up to n - t clients may drop out.
    """
    return 2 * n // 3 + 1


def holders(n: int, degree: int) -> int:
    """Return how many of n clients hold a share of one client's secrets: its neighbours and itself."""
    return min(degree + 1, n) if degree else n


def min_remaining_clients(n: int, degree: int, threshold: int, min_clients: int) -> int:
    """Return how many of n clients must remain for a round to continue.

    They are the same share of the cohort as the threshold is of one client's holders, and at least `min_clients`.
    """
    proportional = -(-n * threshold // holders(n, degree))  # rounded up
    return max(min_clients, proportional)


@lru_cache(maxsize=256)
def mask_graph(n: int, corrupt: float, dropout: float, min_degree: int = 2) -> MaskGraph:
    """Return the graph of masks with the smallest degree that is secure and tolerates the dropouts.

    The graph is complete for up to 50 clients, and if no other will do. Degrees are even, because a client has equally
    many neighbours on either side of the ring.

    Args:
        n: The number of clients.
        corrupt: The share of them that may collude with the coordinator.
        dropout: The share of them that may drop out.
        min_degree: The smallest degree to try, which must be even.
    """
    if n > MAX_COMPLETE_GRAPH:
        for degree in range(min_degree, min(n - 1, MAX_DEGREE + 1), 2):
            threshold = _lowest_usable_threshold(n, degree, corrupt, dropout)
            if threshold is not None:
                return MaskGraph(degree, threshold)
    return MaskGraph(0, default_threshold(n))


def is_dense_enough(n: int, degree: int, threshold: int) -> bool:
    """Return whether a graph of masks protects n clients at least as well as the one of a default recipe."""
    if holders(n, degree) == n:
        return True
    return n > MAX_COMPLETE_GRAPH and exposure_bound(n, degree, threshold, CORRUPT) <= PRIVACY


def _lowest_usable_threshold(n: int, degree: int, corrupt: float, dropout: float) -> int | None:
    """Return the lowest threshold with which a round is both private and likely to succeed; None if there is none.

    A higher threshold makes a round more private and more likely to fail, so bisection finds both limits.
    """
    thresholds = range(degree // 2 + 1, degree + 2)  # from a majority of a secret's holders to all of them
    first_private = bisect_left(thresholds, True, key=lambda t: exposure_bound(n, degree, t, corrupt) <= PRIVACY)
    first_failing = bisect_left(thresholds, True, key=lambda t: failure_bound(n, degree, t, dropout) > CORRECTNESS)
    return thresholds[first_private] if first_private < first_failing else None


def exposure_bound(n: int, degree: int, threshold: int, corrupt: float) -> float:
    """Return a bound on the probability that a malicious coordinator learns more than the sum of all honest clients.

    The clients are on a ring in random order. Each has k neighbours, h = k / 2 on either side, and t shares reconstruct
    a secret. The coordinator may present a roster with the minimum number of clients, including all that collude. Then
    it needs one of:

    - Both secrets of one honest client. Of its k + 1 holders, c of them corrupt, t - c honest ones must reveal one
      secret and t - c others the other, so c >= 2t - k - 1.
    - The ring cut in two places. A cut takes h clients in a row of which none is honest and still counted. The honest
      ones among them were dropped with the help of t holders outside the row. At most h + 1 of these and the corrupt
      clients of the row exist, so the row has at least t - h - 1 corrupt ones.

    Args:
        n: The number of clients.
        degree: The number of neighbours, k.
        threshold: The number of shares, t.
        corrupt: The share of the clients that collude with the coordinator.
    """
    colluders = _share_as_count(n, corrupt)
    per_side = degree // 2
    roster_size = min_remaining_clients(n, degree, threshold, min_clients=0)
    if roster_size <= degree + 1:  # the roster is a complete graph
        return float(2 * threshold <= degree + 1 + colluders)

    # Union bounds: over the honest clients, and over the places where a row can start.
    honest = roster_size - colluders
    both_secrets = honest * hypergeometric_tail(roster_size - 1, colluders, degree, 2 * threshold - degree - 1)
    one_cut = roster_size * hypergeometric_tail(roster_size, colluders, per_side, threshold - per_side - 1)
    return both_secrets + one_cut * one_cut / 2  # the numbers of corrupt clients in two rows are negatively associated


def failure_bound(n: int, degree: int, threshold: int, dropout: float) -> float:
    """Return a bound on the probability that some client's secret can't be reconstructed, and therefore the sum.

    It is a union bound over the n clients, of which the share `dropout` drop out. A secret is lost if fewer than
    `threshold` of its `degree + 1` holders remain.
    """
    dropped = _share_as_count(n, dropout)

    # A client that stays holds one share itself, so it can lose one more neighbour than a client that drops out.
    bound = (n - dropped) * hypergeometric_tail(n - 1, dropped, degree, degree + 2 - threshold)
    if dropped:
        bound += dropped * hypergeometric_tail(n - 1, dropped - 1, degree, degree + 1 - threshold)
    return bound


def hypergeometric_tail(n: int, marked: int, drawn: int, least: int) -> float:
    """Return P(X >= least), where X counts the marked items among `drawn` of n items, drawn without replacement.

    This is the upper tail of the hypergeometric distribution. Its terms are summed from the first one, because scipy's
    quantiles of this distribution are wrong for n >= 10^4.
    """
    x = max(least, 0, drawn + marked - n)  # the first possible value in the tail
    largest_x = min(marked, drawn)
    if x > largest_x:
        return 0.0

    mode = (drawn + 1) * (marked + 1) // (n + 2)
    if x < mode:  # the other tail is the smaller one, so count the unmarked items instead
        return 1.0 - hypergeometric_tail(n, n - marked, drawn, drawn - x + 1)

    # Each probability follows from the previous one, until they are too small to change the total.
    probability_of_x = math.exp(_log_choose(marked, x) + _log_choose(n - marked, drawn - x) - _log_choose(n, drawn))
    total = 0.0
    while x <= largest_x and probability_of_x > total * 1e-17:
        total += probability_of_x
        probability_of_x *= (marked - x) * (drawn - x) / ((x + 1) * (n - marked - drawn + x + 1))
        x += 1
    return min(total, 1.0)


def _log_choose(n: int, k: int) -> float:
    return math.lgamma(n + 1) - math.lgamma(k + 1) - math.lgamma(n - k + 1)


def _share_as_count(n: int, share: float) -> int:
    return math.ceil(round(n * share, 9))  # 0.07 * 100 is 7.000000000000001
