"""Why a site does not work on a run. The conductor decides by these reasons, and pages and commands show the same."""

from collections.abc import Collection, Iterable

from murmur.protocol.encoding import fingerprint
from murmur.protocol.flower_apps import AppRun
from murmur.protocol.messages import Kind
from murmur.protocol.reasons import OFFER_WAITS, Reason, Why
from murmur.protocol.recipes.flower_noise import drops_noise
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.version import needed_upgrade

from ..store import Store
from ..store.attempts import Attempt
from ..store.sites import Site
from .rounds import State

# A site with one of these reasons keeps its assignment and works on it later. A round only asks it, and only waits for
# it, if it can't do without it. A busy or queued site is always asked and waited for, so that other work
# doesn't change a model.
LATER = frozenset({Why.OUTSIDE_HOURS, Why.DATA_UNFIT, Why.FILE_MISSING, Why.SITE_DISK_FULL})
# A site with one of these reasons starts on its assignment as soon as other work lets it.
BUSY = frozenset({Why.BUSY, Why.MEMORY_HELD, Why.QUEUED})
# What a site lacks for a run. The coordinator sees this without a report.
LACKS = frozenset(
    {
        Why.TASK_MISSING,
        Why.TASK_DIFFERS,
        Why.NO_TRAINING_DATA,
        Why.UPGRADE_NEEDED,
        Why.APP_NEEDS_NOISE,
        *OFFER_WAITS,
    }
)
# An analysis counts people for at least two rounds before it computes. By then each site has polled again, so its
# report is of the mapping that the run uses. A change after this round outdates the result.
FIRST_COMPUTING_ROUND = 3


def before_round(
    store: Store, attempt: Attempt, sites: Iterable[Site], *, record: bool = False
) -> dict[str, Reason | None]:
    """Return the sites that may take part in an attempt, each with the reason why it can't start now, or None.

    Args:
        store: The coordinator's database.
        attempt: An attempt whose cohort is not chosen yet.
        sites: The sites to consider. Those that the recipe or the algorithm's plan excludes are left out.
        record: Whether to also store which sites have other code for the task than most, and an analysis' columns.
    """
    cohort = attempt.recipe.cohort
    named_by_recipe = set(cohort.clients)  # empty: any site
    chosen_by_algorithm = attempt.plan.clients  # None: any site
    held_out = set(cohort.hold_out)
    # The sites that have other task code than the recipe pins, or no training data for a round that trains.
    trains = attempt.kind == Kind.TRAIN or attempt.counts
    unfit = store.run_sites.review(attempt.key.run, attempt.recipe, trains=trains, record=record)
    if record and attempt.recipe.run_kind is RunKind.ANALYSIS and attempt.key.round <= FIRST_COMPUTING_ROUND:
        store.run_sites.record_columns(attempt.key.run, attempt.recipe)

    sites = list(sites)
    obstacles: dict[str, Reason | None] = {}
    for site in sites:
        is_named = not named_by_recipe or site.name in named_by_recipe
        is_chosen = chosen_by_algorithm is None or site.name in chosen_by_algorithm
        if is_named and is_chosen and site.name not in held_out:
            obstacles[site.name] = unfit.get(site.name) or _obstacle(attempt, site)

    if attempt.recipe.secure.on:
        may_be_asked = {name for name, why in obstacles.items() if not why or why.code in LATER}
        for name, doubters in unconfirmed_keys(sites, may_be_asked).items():
            obstacles[name] = Why.KEY_UNCONFIRMED(clients=", ".join(doubters))
    return obstacles


def unconfirmed_keys(sites: Iterable[Site], among: Collection[str]) -> dict[str, list[str]]:
    """Return the sites in `among` whose key others of them have yet to confirm, each with those others."""
    by_name = {site.name: site for site in sites if site.name in among}
    doubters: dict[str, list[str]] = {}
    for site in by_name.values():
        for peer, seen_fingerprint in site.availability.unconfirmed.items():
            if peer in by_name and fingerprint(by_name[peer].public_key) == seen_fingerprint:
                doubters.setdefault(peer, []).append(site.name)
    return doubters


def during_round(attempt: Attempt, reporting: Iterable[Site]) -> dict[str, Reason]:
    """Return the clients whose update an attempt still expects and that report why they don't work, with their reasons.

    Reports only count while keys or updates are collected. A client that merely can't train still exchanges keys, so
    in that state only a pending approval counts, and a disk that has no space for the model.
    """
    if attempt.state not in (State.KEYS, State.COLLECTING):
        return {}

    expected = {part.client for part in attempt.expected}
    reasons: dict[str, Reason] = {}
    for site in reporting:
        why = site.availability.why(attempt.key.run) if site.name in expected else None
        if why:
            reasons[site.name] = why

    if attempt.state == State.KEYS:
        return {name: why for name, why in reasons.items() if why.code in (Why.AWAITS_APPROVAL, Why.SITE_DISK_FULL)}
    return reasons


def why_absent(site: Site) -> Reason | None:
    """Return why a site takes no work for any run; None if it does, even if only later."""
    if site.suspended_by is not None:
        return Why.SUSPENDED(by=site.suspended_by)
    if upgrade := needed_upgrade(site.protocol):
        return upgrade
    if site.availability.site and site.availability.takes_no_work:
        return site.availability.site.why
    return None if site.online else Why.OFFLINE()


def _obstacle(attempt: Attempt, site: Site) -> Reason | None:
    """Return the first reason why a site can't start on an attempt now; None if it can, or if it is only busy."""
    custom = attempt.plan.custom
    reported = site.availability.why(attempt.key.run)
    if attempt.recipe.task not in site.tasks:
        return Why.TASK_MISSING(task=attempt.recipe.task)
    if reported and reported.code is Why.DENIED_AT_SITE and site.suspended_by is None:
        return reported
    if absence := why_absent(site):
        return absence
    app = site.apps.get(attempt.recipe.task)
    if app and drops_noise(attempt.recipe, AppRun.model_validate(app)):
        return Why.APP_NEEDS_NOISE()
    if custom is not None and not custom.is_among(site.algorithms):
        return Why.UPGRADE_NEEDED(algorithm=custom.text)
    if reported and reported.code in BUSY:
        return None
    return reported
