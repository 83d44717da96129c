"""Privacy auditing with canaries: a lower bound on a run's epsilon from correct guesses.

Each of m canaries (examples or clients created for this purpose) takes part in one run or not, decided by a fair coin.
Then someone who sees the run's output but not the coins guesses them. If the run is (epsilon, delta)-differentially
private, the guesses can't be right much more often than e^epsilon / (1 + e^epsilon). So guesses that are right more
often prove a larger epsilon.
Source: Steinke, Nasr and Jagielski 2023, "Privacy Auditing with One (1) Training Run", arXiv:2305.08846.

    M = canaries
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

Array = np.ndarray[Any, Any]

FEWEST_GUESSES = 8  # fewer prove almost nothing: eight right ones prove an epsilon of 0.8 at 95 %
_PRECISION = 1e-6  # of epsilon


@dataclass(frozen=True, kw_only=True, slots=True)
class EpsilonBound:
    """What the guesses prove: with probability `confidence` over the coins, the run's epsilon is at least `epsilon`.

    It is the best of `tries` numbers of guesses, and `confidence` is valid for the best of them.
    """

    epsilon: float
    delta: float
    confidence: float
    canaries: int
    guesses: int
    correct: int
    tries: int


def audit(
    scores_M: Array, included_M: Array, *, delta: float, confidence: float = 0.95, guesses: Sequence[int] = ()
) -> EpsilonBound:
    """The best lower bound on epsilon that the scores prove.

    scores_M: (M,) floats, higher if the canary more likely took part; computed without knowledge of the coins.
    included_M: (M,) bool, the coins.
    guesses: how many canaries to guess; the others are ignored. By default, several fractions of M are tried. Each is
    tested with its share of 1 - confidence (the union bound), so selecting the best one is valid.
    """
    if scores_M.shape != included_M.shape or scores_M.ndim != 1 or not np.isfinite(scores_M).all():
        raise ValueError(f"expected one finite score per canary, got {scores_M.shape} and {included_M.shape}")
    m = len(scores_M)
    numbers = sorted({*guesses} or _eighths(m), reverse=True)
    beta = (1.0 - confidence) / len(numbers)
    found: list[EpsilonBound] = []
    for r in numbers:
        correct = count_correct(scores_M, included_M, r)
        epsilon = lower_bound(m, r, correct, delta=delta, beta=beta)
        facts = {"canaries": m, "guesses": r, "correct": correct, "tries": len(numbers)}
        found.append(EpsilonBound(epsilon=epsilon, delta=delta, confidence=confidence, **facts))
    return max(found, key=lambda f: (f.epsilon, f.guesses))


def count_correct(scores_M: Array, included_M: Array, guesses: int) -> int:
    """Number of right guesses if the highest scores are guessed as included and the lowest as not, half each."""
    if not 1 <= guesses <= len(scores_M):
        raise ValueError(f"{guesses} guesses of {len(scores_M)} canaries")
    order = np.argsort(scores_M, kind="stable")
    low = order[: guesses // 2]
    high = order[len(order) - (guesses - guesses // 2) :]
    return int(np.count_nonzero(included_M[high]) + np.count_nonzero(~included_M[low]))


def lower_bound(m: int, guesses: int, correct: int, *, delta: float, beta: float) -> float:
    """The largest epsilon that this many right guesses refute with error probability beta; 0 if they refute none.

    With delta = 0 and all r guesses right it is ln(q / (1 - q)) for q = beta^(1/r).
    """
    if not (0 < beta < 1 and 0 <= delta < 1):
        raise ValueError(f"beta = {beta}, delta = {delta}: both must be between 0 and 1")
    if p_value(m, guesses, correct, epsilon=0.0, delta=delta) >= beta:
        return 0.0
    low = 0.0
    high = 1.0
    while p_value(m, guesses, correct, epsilon=high, delta=delta) < beta:
        low = high
        high = 2 * high
    while high - low > _PRECISION:
        middle = (low + high) / 2
        if p_value(m, guesses, correct, epsilon=middle, delta=delta) < beta:
            low = middle
        else:
            high = middle
    return low


def p_value(m: int, guesses: int, correct: int, *, epsilon: float, delta: float) -> float:
    """Upper bound on the probability of v or more right among r guesses of m coins in an (epsilon, delta)-DP run.

    Source: corollary 5.4 of the paper. With W ~ Binomial(r, e^epsilon / (1 + e^epsilon)) it is
    P[W >= v] + delta m alpha, where alpha = max over i = 1 .. m of (2 / i) P[v > W >= v - i].
    """
    r = guesses
    v = correct
    if not 0 <= v <= r <= m:
        raise ValueError(f"{v} right of {r} guesses of {m} canaries")
    pmf = _binomial(r, epsilon)
    below = np.cumsum(pmf[:v][::-1])  # P[v > W >= v - i] for i = 1 .. v; it does not grow for larger i
    alpha = 2.0 * float((below / np.arange(1, v + 1)).max()) if v else 0.0
    return min(1.0, math.fsum(pmf[v:]) + delta * m * alpha)


def _binomial(r: int, epsilon: float) -> Array:
    """(r + 1,) probabilities of 0 .. r right guesses, each right with e^epsilon / (1 + e^epsilon)."""
    k = np.arange(r + 1)
    factorials = np.concatenate([[0.0], np.cumsum(np.log(np.arange(1, r + 1)))])
    right = -math.log1p(math.exp(-epsilon))
    return np.exp(factorials[r] - factorials[k] - factorials[r - k] + k * right + (r - k) * (right - epsilon))


def _eighths(m: int) -> set[int]:
    """7/8, 4/8, 2/8 and 1/8 of m, without those that are too few. Guessing all m would include unclear cases."""
    return {m * i // 8 for i in (7, 4, 2, 1) if m * i // 8 >= FEWEST_GUESSES} or {m}
