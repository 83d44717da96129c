"""What a round does about outages and restarts. Sites keep their training, so a new attempt only costs the uploads."""

from collections.abc import Collection
from dataclasses import replace

from murmur.protocol.messages import Kind
from murmur.protocol.reasons import INTERRUPTIONS, SLOWNESS, Why, as_reason
from murmur.protocol.run_kinds import RunKind

from ..store import Store
from ..store.attempts import Attempt
from .cohort_draw import Cohort
from .cohorts import Candidates
from .rounds import State
from .unresponsive_clients import is_silent

WORTH_S = 10.0  # a younger round does not begin again for one site, unless its patience is shorter
FREE_ATTEMPTS = 10  # of a round; later ones count, because a training may kill its agent each time


def silent_trainers(attempt: Attempt, now: float) -> list[str]:
    """Return the silent clients whose updates an attempt expects. They may be training without a connection."""
    if attempt.state != State.COLLECTING or attempt.kind == Kind.CREATE:
        return []
    training = (part for part in attempt.expected if part.fence and part.client not in attempt.late)
    return [part.client for part in training if is_silent(attempt, part, now)]


def waits_only_for(attempt: Attempt, clients: Collection[str]) -> bool:
    """Return whether an attempt expects no update from anyone else."""
    return {part.client for part in attempt.expected}.issubset(clients)


def may_drop_silent(attempt: Attempt, not_working: Collection[str], now: float) -> bool:
    """Return whether all others have delivered, and the silent clients have had the recipe's patience since.

    That time matters after an outage of the coordinator's own network, from which sites return one after the other.
    """
    arrivals = [part.delivered_at for part in attempt.uploaded]
    if not arrivals or not waits_only_for(attempt, not_working):
        return False
    return now - max(arrivals) > attempt.recipe.cohort.patience_s


def was_interrupted(store: Store, attempt: Attempt) -> bool:
    """Return whether an attempt has lost clients only to outages and restarts, so that it does not count."""
    parts = store.rounds.load(attempt.key).parts
    lost = [part for part in parts if part.lost and as_reason(part.reason).code not in {*SLOWNESS, Why.UNSIGNED}]
    if not lost or attempt.key.attempt > FREE_ATTEMPTS or attempt.state == State.AGGREGATING:
        return False
    return all(as_reason(part.reason).code in INTERRUPTIONS for part in lost)


def may_readmit(attempt: Attempt) -> bool:
    """Return whether a round may begin a new attempt for the sake of a site that has come back."""
    recipe = attempt.recipe
    is_training = attempt.kind == Kind.TRAIN and recipe.run_kind is RunKind.TRAINING
    wants_everyone = not recipe.cohort.goal
    return is_training and wants_everyone and attempt.state == State.COLLECTING and attempt.key.attempt <= FREE_ATTEMPTS


def returned_sites(store: Store, attempt: Attempt, now: float) -> list[str]:
    """Return the sites that have come back with their training, if a new attempt can have them and loses no other."""
    if not may_readmit(attempt):
        return []
    members = {part.client: part for part in attempt.parts if part.update or not part.lost}
    if attempt.key.attempt == 1 and len(members) == len(attempt.parts):
        return []

    assigned_at = store.rounds.with_training(attempt.key)
    worth_s = min(WORTH_S, attempt.recipe.cohort.patience_s)
    absent = [name for name, at in assigned_at.items() if name not in members and now - at > worth_s]
    if not absent or any(is_silent(attempt, part, now) for part in members.values() if not part.lost):
        return []

    cohort = Candidates(store, replace(attempt, late={})).cohort(ready_only=True)
    if not isinstance(cohort, Cohort) or not members.keys() <= cohort.asked.keys():
        return []
    return [name for name in absent if name in cohort.asked]
