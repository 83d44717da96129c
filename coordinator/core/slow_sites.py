"""Decides when a round closes without its slow sites, and whose late updates a later round asks for."""

from collections.abc import Sequence
from dataclasses import replace

from murmur.protocol.late_updates import end_of_grace, needed_on_time
from murmur.protocol.messages import Kind, LateUpdate
from murmur.protocol.reasons import Reason, Why, listed

from ..store import Store
from ..store.attempts import Attempt
from . import masked_round
from .cohort_draw import Cohort, CohortDraw
from .earlier_sums import EarlierSums
from .rounds import State


def allows_late_updates(attempt: Attempt) -> bool:
    """Return whether an attempt may leave slow sites behind, and ask for late updates."""
    return bool(attempt.recipe.cohort.max_late) and attempt.kind == Kind.TRAIN


def draw_with_late_updates(
    store: Store, attempt: Attempt, ready: Sequence[str], possible: Sequence[str]
) -> Cohort | Reason | None:
    """Return a cohort that loses no site's late work: it has the finished updates, and not the sites that still train.

    Args:
        store: The coordinator's database.
        attempt: The attempt that needs a cohort.
        ready: The sites that can start now.
        possible: These, and those that may follow.

    Returns:
        The cohort, or why the attempt must wait to repeat a sum with late updates. None if there is no late work, or
        no such cohort: late sites are then asked like any other.
    """
    if not allows_late_updates(attempt):
        return None
    if repeated := _late_updates_to_repeat(store, attempt):
        return CohortDraw(store, replace(attempt, late=repeated)).among(ready, possible)
    work_by_site = store.rounds.late_work(attempt.key, attempt.recipe.cohort.max_late)
    if not work_by_site:
        return None

    late: dict[str, LateUpdate] = {}
    for site, work in sorted(work_by_site.items()):
        age = attempt.key.round - work.key.round  # 0 if an earlier attempt at this round left the site behind
        if work.is_trained and age:
            trained_for = replace(store.rounds.head_of(work.key), threshold=0)  # masks don't change what is computed
            computation = masked_round.assignment(trained_for, site, fence=1).computation_sha256()
            late[site] = LateUpdate(age=age, computation=computation)

    available = [site for site in ready if site in late or site not in work_by_site]
    cohort = CohortDraw(store, replace(attempt, late=late)).among(available, possible)
    return cohort if isinstance(cohort, Cohort) else None


def _late_updates_to_repeat(store: Store, attempt: Attempt) -> dict[str, LateUpdate]:
    """Return the late updates in this round's earlier sums, such as those that a restore has lost. Sites keep them."""
    late: dict[str, LateUpdate] = {}
    for earlier in EarlierSums(store, attempt).of_this_round:
        late |= {site: update for site, update in earlier.attempt.late.items() if site in earlier.members}
    is_one_lost = bool(late) and not store.rounds.without_late_update(attempt.key).isdisjoint(late)
    return {} if is_one_lost else late


def close_or_explain(store: Store, attempt: Attempt, slow: Sequence[str], now: float) -> bool:
    """Leave the slow sites of a collecting attempt behind once their time is up, and return whether that happened.

    If the attempt can't do without them, it records why it waits.
    """
    arrivals = sorted(part.delivered_at for part in attempt.uploaded if part.client not in attempt.late)
    if not arrivals or not attempt.late.keys().isdisjoint(slow):  # a late update only has to be sent
        return False

    needed = needed_on_time(
        training=len(arrivals) + len(slow),
        late=len(attempt.uploaded) - len(arrivals),
        min_updates=attempt.recipe.min_updates_per_sum,
        needed_in_sum=masked_round.needed(attempt),
    )
    last_arrival = arrivals[:needed][-1]
    if now < end_of_grace(attempt.state_at, last_arrival):
        return False

    if len(arrivals) < needed:
        why = Why.TOO_FEW_FAST(clients=listed(slow), n=len(arrivals), needed=needed)
    else:
        why = _why_needed(store, attempt, slow)
    if why:
        store.rounds.explain(attempt.key, why, State.COLLECTING)
        return False
    return store.rounds.leave_behind(attempt.key, slow)


def _why_needed(store: Store, attempt: Attempt, slow: Sequence[str]) -> Reason | None:
    """Return why an attempt with enough updates must still wait for its slow sites; None if it need not."""
    if not attempt.threshold:
        return None

    delivered = [part.client for part in attempt.uploaded]
    if masked_round.lost_secrets(attempt, delivered):
        return Why.SHARES_AWAITED(clients=listed(slow))
    if refusal := EarlierSums(store, attempt).refusal(delivered):
        return Why.SAME_SITES_AWAITED(clients=listed(slow), run=refusal.earlier.attempt.key.run)
    return None
