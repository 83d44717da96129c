"""Privacy auditing with canaries: a lower bound on a run's epsilon from correct guesses.

Each of m canaries (examples or clients created for this purpose) takes part in one run or not, decided by a fair coin.
Then someone who sees the run's output but not the coins guesses them. If the run is (epsilon, delta)-differentially
private, the guesses can't be right much more often than e^epsilon / (1 + e^epsilon). So guesses that are right more
often prove a larger epsilon.
Source: Steinke, Nasr and Jagielski 2023, "Privacy Auditing with One (1) Training Run", arXiv:2305.08846.

    M = canaries

Scalars have the paper's names: m canaries, r guesses, v correct guesses, and the error probability beta.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

Array = np.ndarray[Any, Any]

MIN_GUESSES = 8  # fewer prove almost nothing: eight right ones prove an epsilon of 0.8 at 95 %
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
    """Return the best lower bound on epsilon that the canaries' scores prove.

    Args:
        scores_M: Floats, higher if the canary more likely took part. They must be computed without the coins.
        included_M: The coins, as booleans: whether each canary took part.
        delta: The delta for which epsilon is bounded.
        confidence: The probability with which the bound holds.
        guesses: The numbers of canaries to guess; the other canaries are ignored. By default, several fractions of M
            are tried. Each number is tested with its share of 1 - confidence (the union bound), so selecting the best
            one is valid.

    Raises:
        ValueError: There is not exactly one finite score per canary.
    """
    if scores_M.shape != included_M.shape or scores_M.ndim != 1 or not np.isfinite(scores_M).all():
        raise ValueError(f"expected one finite score per canary, got {scores_M.shape} and {included_M.shape}")

    m = len(scores_M)
    guess_counts = sorted({*guesses} or _default_guess_counts(m), reverse=True)
    beta = (1.0 - confidence) / len(guess_counts)

    bounds: list[EpsilonBound] = []
    for guess_count in guess_counts:
        correct = count_correct(scores_M, included_M, guess_count)
        bound = EpsilonBound(
            epsilon=lower_bound(m, guess_count, correct, delta=delta, beta=beta),
            delta=delta,
            confidence=confidence,
            canaries=m,
            guesses=guess_count,
            correct=correct,
            tries=len(guess_counts),
        )
        bounds.append(bound)
    return max(bounds, key=lambda bound: (bound.epsilon, bound.guesses))


def count_correct(scores_M: Array, included_M: Array, guesses: int) -> int:
    """Count the right guesses if the highest scores are guessed as included and the lowest as excluded, half each."""
    if not 1 <= guesses <= len(scores_M):
        raise ValueError(f"{guesses} guesses of {len(scores_M)} canaries")
    order = np.argsort(scores_M, kind="stable")
    guessed_out = order[: guesses // 2]
    guessed_in = order[len(order) - (guesses - guesses // 2) :]
    return int(np.count_nonzero(included_M[guessed_in]) + np.count_nonzero(~included_M[guessed_out]))


def lower_bound(m: int, guesses: int, correct: int, *, delta: float, beta: float) -> float:
    """Return the largest epsilon that `correct` right guesses refute, or 0 if they refute none.

    An epsilon is refuted if its `p_value` for `guesses` guesses of m canaries is below the error probability beta.
    With delta = 0 and all r guesses right, the result is ln(q / (1 - q)) for q = beta^(1/r).
    """
    if not (0 < beta < 1 and 0 <= delta < 1):
        raise ValueError(f"beta = {beta}, delta = {delta}: both must be between 0 and 1")
    if p_value(m, guesses, correct, epsilon=0.0, delta=delta) >= beta:
        return 0.0

    # The p-value grows with epsilon. Double until it is not refuted, then bisect.
    refuted = 0.0
    unrefuted = 1.0
    while p_value(m, guesses, correct, epsilon=unrefuted, delta=delta) < beta:
        refuted = unrefuted
        unrefuted = 2 * unrefuted
    while unrefuted - refuted > _PRECISION:
        middle = (refuted + unrefuted) / 2
        if p_value(m, guesses, correct, epsilon=middle, delta=delta) < beta:
            refuted = middle
        else:
            unrefuted = middle
    return refuted


def p_value(m: int, guesses: int, correct: int, *, epsilon: float, delta: float) -> float:
    """Bound the probability of v or more right among r guesses of m coins, if the run is (epsilon, delta)-DP.

    With W ~ Binomial(r, e^epsilon / (1 + e^epsilon)), the bound is P[W >= v] + delta m alpha, where
    alpha = max over i = 1 .. m of (2 / i) P[v > W >= v - i].

    Source: Steinke, Nasr and Jagielski 2023, corollary 5.4.
    """
    r = guesses
    v = correct
    if not 0 <= v <= r <= m:
        raise ValueError(f"{v} right of {r} guesses of {m} canaries")

    pmf = _binomial_pmf(r, epsilon)
    alpha = 0.0
    if v:
        mass_below = np.cumsum(pmf[:v][::-1])  # P[v > W >= v - i] for i = 1 .. v; it does not grow for larger i
        alpha = 2.0 * float((mass_below / np.arange(1, v + 1)).max())
    return min(1.0, math.fsum(pmf[v:]) + delta * m * alpha)


def _binomial_pmf(r: int, epsilon: float) -> Array:
    """Return the probabilities of 0 .. r right guesses, (r + 1,), if each is right with e^epsilon / (1 + e^epsilon)."""
    k = np.arange(r + 1)
    log_factorials = np.concatenate([[0.0], np.cumsum(np.log(np.arange(1, r + 1)))])
    log_choose = log_factorials[r] - log_factorials[k] - log_factorials[r - k]
    log_right = -math.log1p(math.exp(-epsilon))
    log_wrong = log_right - epsilon
    return np.exp(log_choose + k * log_right + (r - k) * log_wrong)


def _default_guess_counts(m: int) -> set[int]:
    """Return 7/8, 4/8, 2/8 and 1/8 of m, without counts below MIN_GUESSES; just m if none is left.

    Guessing all m canaries would include the unclear cases.
    """
    counts = [m * eighths // 8 for eighths in (7, 4, 2, 1)]
    return {count for count in counts if count >= MIN_GUESSES} or {m}
