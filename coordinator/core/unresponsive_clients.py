"""Decides when to drop a client that is silent or makes no progress."""

from collections.abc import Callable, Sequence

from murmur.protocol.reasons import EXCUSES, Reason, Why

from ..store.attempts import Attempt, Participation
from .rounds import State

# How long a client with heartbeats may make no progress; see `pace_s`.
UNKNOWN_PACE_FACTOR = 5.0  # times the patience, if the client has no earlier assignments
GAP_FACTOR = 3.0  # times its longest earlier gap
MAX_PATIENCE_FACTOR = 20.0  # times the patience, at most


def why_lost(
    attempt: Attempt,
    part: Participation,
    now: float,
    gaps_s: Callable[[str], Sequence[float]],
    wait: Reason | None = None,
) -> str:
    """Return why an attempt stops waiting for a client; empty if it keeps waiting.

    A client without heartbeats is lost after the recipe's patience. One with heartbeats but no progress gets more
    time, based on its earlier gaps between two steps, because compiling or a large batch can take minutes. No time
    counts from before the attempt's current state began.

    Args:
        attempt: The attempt that waits.
        part: The client's part in it.
        now: The current time on the store's clock.
        gaps_s: Returns a client's longest time without progress in each of its last assignments.
        wait: The client's own reason for not working, if it gives one. It then needs no progress. If it falls
            silent and the reason is one of `EXCUSES`, that reason is returned, so that the drop is no failure.
    """
    patience_s = attempt.recipe.cohort.patience_s
    if is_silent(attempt, part, now):
        if wait and wait.code in EXCUSES:
            return wait
        return Why.NO_CONTACT(s=patience_s, state=attempt.state.value)
    if wait:
        return ""

    # If the attempt waits for a message of secure aggregation, progress in training does not count.
    owes_an_answer = attempt.state != State.COLLECTING and part.phase != "downloading"
    progress_at = attempt.state_at if owes_an_answer else max(part.progress_at, attempt.state_at)
    stalled_s = now - progress_at
    if stalled_s <= patience_s:
        return ""

    allowed_s = pace_s(patience_s, gaps_s(part.client))
    if stalled_s > allowed_s:
        return Why.NO_PROGRESS(s=round(allowed_s, 1), state=attempt.state.value)
    return ""


def is_silent(attempt: Attempt, part: Participation, now: float) -> bool:
    return now - max(part.heard_at, attempt.state_at) > attempt.recipe.cohort.patience_s


def pace_s(patience_s: float, gaps_s: Sequence[float]) -> float:
    """Return how long a client with heartbeats may make no progress, given the longest gaps of its last assignments."""
    if not gaps_s:
        return UNKNOWN_PACE_FACTOR * patience_s
    allowed_s = max(patience_s, GAP_FACTOR * max(gaps_s))
    return min(MAX_PATIENCE_FACTOR * patience_s, allowed_s)
