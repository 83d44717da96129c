"""Waits that can't end by themselves: a run with one is refused at its start, and ends if one arises later."""

from collections.abc import Collection

from murmur.protocol.algorithms import RoundPlan
from murmur.protocol.errors import OperatorError
from murmur.protocol.reasons import Reason, Why, listed
from murmur.rounds.round_settings import train_of_round

from ..store import Store
from ..store.attempts import Attempt
from ..store.run_steps import first_round_kind
from ..store.sites import Site
from .cohort_draw import NEW_RUN, CohortDraw
from .earlier_sums import EarlierSums
from .first_model import Start
from .rounds import State


def refuse_endless_run(store: Store, start: Start) -> None:
    """Raise OperatorError if a run's first round could never start, even if all sites were ready."""
    attempt = first_attempt(start)
    if attempt is None:
        return

    draw = CohortDraw(store, attempt)
    why = why_named_are_too_few(store, attempt, draw.needed)
    if why:
        raise OperatorError(why, key="cohort.clients")
    if EarlierSums(store, attempt).yield_to_new_seed:
        return
    if why := draw.why_never([site.name for site in sites_for(store, start)]):
        raise OperatorError(why, reason_data=why.data)


def is_endless(why: Reason) -> bool:
    """Return whether a round that waits for this reason can never start. Stopping another run may still let it."""
    causes = {reason.code for reason in why.with_nested()}
    is_refused = why.code in (Why.NO_SUM_ACCEPTED, Why.NO_STATISTIC_ACCEPTED, Why.OTHER_WEIGHTS)
    return is_refused and Why.STOP_OTHER_RUN not in causes


def first_attempt(start: Start) -> Attempt | None:
    """Return the attempt with which a run would begin; None if its algorithm asks for no round."""
    recipe = start.recipe
    plan = start.plan or RoundPlan()
    attempt = Attempt(
        key=NEW_RUN,
        kind=first_round_kind(recipe, start.plan),
        state=State.SELECTING,
        threshold=0,
        state_at=0.0,
        recipe=recipe,
        train=train_of_round(recipe, plan, round=1),
        dp=recipe.dp_of_round(),
        base=start.sha256,
        base_bytes=start.bytes,
        optimizer=None,
        parts=(),
        plan=plan,
    )
    return None if attempt.kind == "end" else attempt


def sites_for(store: Store, start: Start) -> list[Site]:
    """Return the approved sites that have a run's task, and that its recipe and its algorithm allow in round 1."""
    recipe = start.recipe
    sites = {site.name: site for site in store.sites.all() if recipe.task in site.tasks}
    chosen = start.plan.clients if start.plan else None  # None: any site
    return [sites[name] for name in recipe.cohort.among([*sites]) if chosen is None or name in chosen]


def named_clients(attempt: Attempt) -> Collection[str] | None:
    """Return the clients to which the recipe or its algorithm limits an attempt; None if any may take part."""
    cohort = attempt.recipe.cohort
    if attempt.plan.clients is not None:
        return cohort.among(attempt.plan.clients)
    return cohort.among(cohort.clients) if cohort.clients else None


def why_named_are_too_few(store: Store, attempt: Attempt, needed: int) -> Reason | None:
    """Return why too few of an attempt's named clients are approved, pending or invited; None if enough are."""
    named = named_clients(attempt)
    if named is None:
        return None
    if len(set(named)) < needed:
        return Why.TOO_FEW_NAMED(n=len(set(named)), needed=needed)

    expected = {site.name for site in store.sites.unapproved() if site.why.code is not Why.REVOKED}
    gone = set(named) - expected - set(store.clients.active())
    if len(set(named) - gone) < needed:
        return Why.NAMED_CLIENTS_GONE(needed=needed, clients=listed(gone))
    return None
