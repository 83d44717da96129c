"""Gives a run new random weights, if its own can't be trained from because the sites or their weights differ.

Sites refuse a sum from the same model as an earlier one that differs by one or two of them, or by their weights. If
that model is only a random draw, another draw serves the user as well as waiting for a site, which may never return.
"""

from __future__ import annotations

from typing import NamedTuple

from murmur.privacy.site_weights import SiteWeights
from murmur.protocol.encoding import canonical_json, sha256_hex
from murmur.protocol.messages import CREATE
from murmur.protocol.reasons import Reason, Why
from murmur.protocol.recipe import SEEDS

from ..store import Store
from .cohort_draw import CohortDraw, listed
from .earlier_sums import EarlierSums, any_assignment, trains_model
from .endless_waits import first_attempt, sites_for
from .first_model import Start
from .waits import why_absent


class NewFirstModel(NamedTuple):
    """The seed from which a site creates a run's first model instead, and why."""

    seed: int
    why: Reason


def new_first_model(store: Store, start: Start) -> NewFirstModel | None:
    """Return a replacement for a random first model, if the sites that are present can't train from it; else None."""
    attempt = first_attempt(start)
    if attempt is None or not start.sha256 or not trains_model(attempt):
        return None

    present = [site for site in sites_for(store, start) if not why_absent(site)]
    names = [site.name for site in present]
    # Only a site knows whether it is so small that the batch size changes its weight, so assume that it is.
    conflict = CohortDraw(store, attempt).conflict(names) or EarlierSums(store, attempt).refusal_of_weights(names, 1)
    if conflict is None or not any(CREATE in site.capabilities for site in present):
        return None

    # The same seed, sites and weights give the same model again, so that runs with a fixed seed stay comparable.
    inputs: list[object] = [start.recipe.seed, names]
    if conflict.setting:
        inputs.append(SiteWeights.of(any_assignment(attempt)))
    seed = int(sha256_hex(canonical_json(inputs)), 16) % SEEDS

    run = conflict.earlier.attempt.key.run
    if conflict.setting:
        return NewFirstModel(seed, Why.NEW_MODEL_FOR_WEIGHTS(seed=seed, run=run, setting=conflict.setting))
    return NewFirstModel(seed, Why.NEW_FIRST_MODEL(seed=seed, run=run, clients=listed(conflict.revealed)))
