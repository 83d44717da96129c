"""Gives the clients of an attempt their work: the cohort with the terms of its masks, or the first model."""

import logging
from collections.abc import Sequence
from dataclasses import replace

from murmur.protocol.controls import sent_layout
from murmur.protocol.encoding import b64
from murmur.protocol.messages import Kind
from murmur.protocol.preparation import Comparison
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.resting import first_mask
from murmur.protocol.tensors import read_layout
from murmur.rounds.masked_format import UNKNOWN_SUM, MaskedFormat, PreviousSum, choose_format
from murmur.rounds.resting_mean import may_rest

from ..blobs import Blobs
from ..store import Store
from ..store.attempts import Attempt
from ..store.preparations import Progress
from .cohort_draw import Cohort
from .cohorts import Candidates
from .rounds import (
    PlainCohortChosen,
    SecureCohortChosen,
    advance,
)
from .wakeups import Hub

log = logging.getLogger(__name__)


def assign_cohort(store: Store, blobs: Blobs, hub: Hub, attempt: Attempt, cohort: Cohort) -> bool:
    """Store an attempt's cohort with the terms of its masks, and wake the clients; False if it has moved on."""
    key = attempt.key
    attempt = replace(attempt, late=cohort.late)
    clients = list(cohort.asked)
    is_masked = attempt.recipe.secure.on
    event = SecureCohortChosen() if is_masked else PlainCohortChosen()
    resting = _resting(store, blobs, attempt)
    if resting != attempt.suggested_resting:  # the shifts are for other tensors
        attempt = replace(attempt, shifts=())
    masked_format = _masked_format(store, attempt, clients) if is_masked else MaskedFormat()
    next_state = advance(attempt.state, event)

    is_chosen = store.rounds.choose(
        key,
        cohort.asked,
        next_state,
        cohort.threshold,
        masked_format.total_weight,
        wide=masked_format.wide,
        scaled=bool(masked_format.shifts),
        late=cohort.late,
        resting=resting,
        note=cohort.note,
    )
    if not is_chosen:
        return False

    hub.wake(clients)
    log.info("cohort chosen", extra={"run": key.run, "round": key.round, "clients": len(clients)})
    return True


def ask_for_first_model(store: Store, hub: Hub, attempt: Attempt, progress: Progress, cohort: Cohort) -> bool:
    """Ask one site for the run's first model, or first all for a comparison of theirs; return whether any was asked."""
    key = attempt.key
    failures = possible_creators(store, attempt)
    if not failures:
        store.rounds.explain(key, Why.NO_CREATOR())
        return False

    comparison = progress.terms.comparison
    has_verdict = comparison and comparison.result and key.attempt == comparison.attempt + 1
    if comparison and has_verdict and comparison.judge in failures:
        asked = [comparison.judge]
    else:
        creator = min(failures, key=failures.__getitem__)
        sites = _sites_to_compare(store, attempt, cohort, creator)
        comparison = None
        if sites and progress.compares:
            keys = {name: b64(identity) for name, identity in store.clients.identities(sites).items()}
            comparison = Comparison(attempt=key.attempt, keys=keys, judge=creator)
        asked = sites if comparison else [creator]
        store.rounds.store_progress(key, progress.with_terms(may_compare=bool(sites), comparison=comparison))
    return ask_in_round_0(store, hub, attempt, asked)


def ask_in_round_0(store: Store, hub: Hub, attempt: Attempt, sites: Sequence[str]) -> bool:
    """Give these sites an assignment with the stored terms of the run's preparation; False if it has moved on."""
    next_state = advance(attempt.state, PlainCohortChosen())
    is_chosen = store.rounds.choose(attempt.key, dict.fromkeys(sites, 0), next_state, threshold=0)  # without groups
    hub.wake(sites)
    return is_chosen


def possible_creators(store: Store, attempt: Attempt) -> dict[str, int]:
    """Return the clients that could create the run's first model, with how often each has failed in round 0.

    Sites that would work on it later only count if no ready site can do it.
    """
    candidates = Candidates(store, attempt)
    failures = store.rounds.failures_before_model(attempt.key.run)
    progress = store.preparations.of(attempt.key.run)
    creators = able_creators(store, candidates.ready, progress) or able_creators(store, candidates.later, progress)
    return {name: failures[name] for name in creators}


def able_creators(store: Store, sites: Sequence[str], progress: Progress) -> list[str]:
    """Return those of the sites whose policy lets them send a run's first model, or only its settings."""
    if progress.terms.has_weights:
        return [*sites]
    creators = store.clients.with_policy("create_models")
    return [name for name in sites if name in creators]


def may_compare(recipe: Recipe, sites: Sequence[str]) -> bool:
    """Return whether these sites are enough to compare their first models, so that a common one describes none."""
    return len(sites) >= max(recipe.min_updates_per_sum, 2)


def _sites_to_compare(store: Store, attempt: Attempt, cohort: Cohort, judge: str) -> tuple[str, ...]:
    """Return the sites of a comparison, if possible without those that have failed; none if they are too few."""
    able = sorted({*cohort.asked, judge})
    failures = store.rounds.failures_before_model(attempt.key.run, of_judges=False)
    reliable = [name for name in able if name == judge or not failures[name]]
    for sites in (reliable, able):
        if may_compare(attempt.recipe, sites):
            return tuple(sites)
    return ()


def _resting(store: Store, blobs: Blobs, attempt: Attempt) -> str | None:
    """Return the mask of an attempt's resting tensors. It is None without a script."""
    if attempt.kind != Kind.TRAIN:
        return None
    mask = attempt.suggested_resting
    if attempt.key.round == 1 and may_rest(attempt.recipe) and _trains_script(store, attempt):
        mask = first_mask(sent_layout(attempt.recipe.method, read_layout(blobs.path(attempt.base))))
    if mask is None:
        return None
    return "" if store.rounds.has_failed_for(attempt.key, Why.TENSORS_WOKEN) else mask


def _trains_script(store: Store, attempt: Attempt) -> bool:
    provenance = store.runs.view(attempt.key.run).provenance
    return provenance is not None and provenance.profile.kind is InputKind.SCRIPT


def _masked_format(store: Store, attempt: Attempt, asked: Sequence[str]) -> MaskedFormat:
    previous = UNKNOWN_SUM
    if attempt.key.attempt == 1 and not attempt.late:
        weight, clients = store.rounds.previous_weight(attempt.key)
        previous = PreviousSum(weight, tuple(clients), attempt.shifts)
    return choose_format(attempt.recipe, Kind(attempt.kind), asked, previous)
