"""Gives a run another seed, if its first round would repeat an earlier run's updates in a different sum.

With the same model and seed, each site sends the same update again. If the sum then has other sites or other weights,
its difference to the earlier one is exactly a site's update. With another seed, the sites shuffle their rows anew.
"""

from collections.abc import Sequence

from murmur.privacy.site_weights import SiteWeights
from murmur.protocol.encoding import canonical_json, sha256_hex
from murmur.protocol.reasons import Reason, Why
from murmur.protocol.recipe import SEEDS

from ..store import Store
from ..store.attempts import Attempt
from .cohorts import Candidates
from .earlier_sums import EarlierSums, any_assignment

# Only a site knows whether its size makes a setting change its weight, so both extremes are tried.
_SITE_SIZES = (1, 10**12)


def replace_seed(store: Store, attempt: Attempt, candidates: Candidates) -> bool:
    """Give an attempt's run another seed if its first round needs one, and return whether it does."""
    if attempt.key.round != 1:
        return False
    earlier = EarlierSums(store, attempt)
    if not earlier.yield_to_new_seed:
        return False

    sites = candidates.usual_sites()
    if not sites or candidates.about_to_be_ready():
        return False

    refusals = (earlier.refusal(sites), *(earlier.refusal_of_weights(sites, size) for size in _SITE_SIZES))
    refusal = next(filter(None, refusals), None)
    return refusal is not None and _draw_seed(store, attempt, sites, refusal.earlier.attempt.key.run) is not None


def replace_refused_seed(store: Store, attempt: Attempt, refusal: Reason) -> Reason | None:
    """Give a run another seed if that is the remedy for its sites' refusal, and return why; otherwise None.

    Only sites see some conflicts: with another task that reads the same rows, or between SCAFFOLD and FedAvg.
    """
    if refusal.code is not Why.OTHER_WEIGHTS or not EarlierSums(store, attempt).allows_new_seed:
        return None
    return _draw_seed(store, attempt, sorted(attempt.cohort), str(refusal.values["run"]))


def _draw_seed(store: Store, attempt: Attempt, sites: Sequence[str], earlier_run: str) -> Reason | None:
    # The same sites and weights get the same seed again, so that the trials of a search stay comparable.
    inputs = [attempt.recipe.seed, sites, SiteWeights.of(any_assignment(attempt))]
    seed = int(sha256_hex(canonical_json(inputs)), 16) % SEEDS
    why = Why.OTHER_SEED(seed=seed, run=earlier_run)
    return why if store.rounds.replace_seed(attempt.key, attempt.state, seed, why) else None
