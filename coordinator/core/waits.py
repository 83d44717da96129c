"""Why a site does not work on a run. The conductor decides by these reasons, and pages and commands show the same."""

from __future__ import annotations

from collections.abc import Iterable

from murmur.protocol.algorithms import stated
from murmur.protocol.messages import Kind
from murmur.protocol.reasons import Reason, Why

from ..store import Store
from ..store.attempts import Attempt
from ..store.sites import Site
from .rounds import State

# A site with one of these reasons keeps its assignment and works on it later. A round only asks it, and only waits for
# it, if it can't do without it. A busy site is always asked and waited for, so that other runs don't change a model.
LATER = frozenset({Why.OUTSIDE_HOURS, Why.DATA_UNFIT, Why.FILE_MISSING})
# What a site lacks for a run. The coordinator sees this without a report.
LACKS = frozenset({Why.TASK_MISSING, Why.TASK_DIFFERS, Why.AGENT_TOO_OLD, Why.NO_TRAINING_DATA, Why.UPGRADE_NEEDED})


def before_round(
    store: Store, attempt: Attempt, sites: Iterable[Site], *, record: bool = False
) -> dict[str, Reason | None]:
    """The sites that may take part in an attempt, each with the reason why it can't start now; None if it can.

    record: also store which sites have other code than most.
    """
    cohort = attempt.recipe.cohort
    chosen = attempt.plan.clients
    named = {*cohort.clients}
    held_out = {*cohort.hold_out}
    unfit = store.run_sites.review(attempt.key.run, attempt.recipe, trains=attempt.kind == Kind.TRAIN, record=record)
    invited = (s for s in sites if (not named or s.name in named) and (chosen is None or s.name in chosen))
    return {
        site.name: unfit.get(site.name) or _obstacle(attempt, site) for site in invited if site.name not in held_out
    }


def during_round(attempt: Attempt, reporting: Iterable[Site]) -> dict[str, Reason]:
    """The clients of an attempt that say why they don't deliver. Those that only can't train still exchange keys."""
    if attempt.state not in (State.KEYS, State.COLLECTING):
        return {}
    due = {p.client for p in attempt.parts if not p.update and not p.lost}
    reasons = {s.name: why for s in reporting if s.name in due and (why := s.availability.why(attempt.key.run))}
    if attempt.state == State.KEYS:
        return {name: why for name, why in reasons.items() if why.code is Why.AWAITS_APPROVAL}
    return reasons


def _obstacle(attempt: Attempt, site: Site) -> Reason | None:
    custom = attempt.plan.custom
    reported = site.availability.why(attempt.key.run)
    if attempt.recipe.task not in site.tasks:
        return Why.TASK_MISSING(task=attempt.recipe.task)
    if site.suspended_by is not None:
        return Why.SUSPENDED(by=site.suspended_by)
    if site.availability.absent or (reported and reported.code is Why.DENIED_AT_SITE):
        return reported
    if not site.online:
        return Why.OFFLINE()
    if custom is not None and stated(custom.name, custom.sha256) not in site.knows:
        return Why.UPGRADE_NEEDED(algorithm=custom.text)
    return None if reported and reported.code is Why.BUSY else reported
