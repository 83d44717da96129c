"""Decides when to drop a client that is silent or makes no progress."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from murmur.protocol.reasons import EXCUSES, Reason, Why

from ..store.attempts import Attempt, Participation
from .rounds import State

UNKNOWN, SLACK, MOST = 5.0, 3.0, 20.0  # multiples of the patience, the longest gap, and the patience: see `pace_s`


def why_lost(
    attempt: Attempt,
    part: Participation,
    now: float,
    gaps_s: Callable[[str], Sequence[float]],
    wait: Reason | None = None,
) -> str:
    """Why a client is not waited for any longer; empty otherwise.

    A client without heartbeats is dropped. One with heartbeats but no progress gets more time, based on its earlier
    gaps between two steps (gaps_s, by name), because compiling or a large batch can take minutes.
    wait: why it says that it is not working. It then needs no progress, and its silence is no failure.
    """
    patience_s = attempt.recipe.cohort.patience_s
    if now - max(part.heard_at, attempt.state_at) > patience_s:
        return wait if wait and wait.code in EXCUSES else Why.NO_CONTACT(s=patience_s, state=attempt.state.value)
    if wait:
        return ""
    owes_an_answer = attempt.state != State.COLLECTING and part.phase != "downloading"
    moved_at = attempt.state_at if owes_an_answer else max(part.progress_at, attempt.state_at)
    if now - moved_at <= patience_s:
        return ""
    allowed_s = pace_s(patience_s, gaps_s(part.client))
    return Why.NO_PROGRESS(s=round(allowed_s, 1), state=attempt.state.value) if now - moved_at > allowed_s else ""


def pace_s(patience_s: float, gaps_s: Sequence[float]) -> float:
    """How long a client with heartbeats may make no progress, based on the longest gaps in its last assignments."""
    if not gaps_s:
        return UNKNOWN * patience_s
    return min(MOST * patience_s, max(patience_s, SLACK * max(gaps_s)))
