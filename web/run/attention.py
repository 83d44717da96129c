"""What a run waits for, and which changes could help a failed one."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from urllib.parse import quote, urlencode

from murmur.protocol.reasons import Why
from murmur.protocol.recipe import Recipe
from murmur.protocol.views import AssignmentView, RoundView, RunView

from ..text import refusals
from ..text.language import _
from ..text.reasons import told
from . import summary

NAMES_STATE = (Why.PAUSED_BY, Why.STOPPED_BY, Why.INTERRUPTED)  # these reasons begin with the state of their run
QUIET = 1 / 3  # share of the allowed silence after which a client is named


@dataclass(frozen=True, kw_only=True, slots=True)
class Wait:
    """A sentence about whom a round waits for. since, until: of a silent client, its last contact and its deadline."""

    who: str
    then: str
    since: datetime | None = None
    until: datetime | None = None


def waiting(run: RunView, round: RoundView | None, now: datetime) -> Wait | None:
    """The silent clients of a round, or the last ones that others wait for; None if everybody works."""
    if run.state != "running" or run.simulation or round is None or round.closed_at:
        return None
    open_ones = [a for a in round.assignments if a.state in ("offered", "working") and not a.answered]
    if not open_ones:
        return None
    patience_s = run.recipe.cohort.patience_s
    silent = [a for a in open_ones if (now - _heard(a, round)).total_seconds() > patience_s * QUIET]
    if silent:
        first = min(silent, key=lambda a: _heard(a, round))
        since = _heard(first, round)
        return Wait(
            who=refusals.names([a.client for a in sorted(silent, key=lambda a: _heard(a, round))]),
            then=_after_loss(round, len(silent)),
            since=since,
            until=since + timedelta(seconds=patience_s),
        )
    if 2 * len(open_ones) < len([a for a in round.assignments if not a.lost]):
        return Wait(who=refusals.names([a.client for a in open_ones]), then=_("All others have finished their part."))
    return None


def _heard(a: AssignmentView, round: RoundView) -> datetime:
    return max((at for at in (a.heard_at, a.updated_at, a.started_at) if at), default=round.opened_at)


def _after_loss(round: RoundView, silent: int) -> str:
    """What happens if the silent clients do not come back, and what to do."""
    if round.n == 0:
        return _("Another client is then asked for the first model.")
    count = summary.cohort(round)
    left = count.left - silent
    if count.needed and left < count.needed:
        return _(
            "Ask the site to check its agent: {left} clients would be left, {needed} are needed.",
            left=left,
            needed=count.needed,
        )
    return _("The round then continues without it. If this happens often, ask the site to check its agent.")


@dataclass(frozen=True, kw_only=True, slots=True)
class Retry:
    """A change of settings that could help a failed run, and the address of the form with it."""

    said: str
    address: str


def retry(run: RunView) -> Retry | None:
    """The change that fits the cause of a failure; None if no setting would help."""
    if run.state != "failed":
        return None
    reasons = (*(run.cause.why.chain() if run.cause else ()), *run.why.chain())
    codes = {code for r in reasons for code in (r.code, r.values.get("error"), r.values.get("refusal"))}
    changes = next(filter(None, (change(run.recipe) for causes, change in _CHANGES if codes & causes)), None)
    if not changes:
        return None
    said = ", ".join(f"{key} = {value}" for key, value in changes.items())
    return Retry(said=said, address=f"/runs/new?source={quote(run.id, safe='')}&{urlencode(changes)}")


def _smaller(recipe: Recipe) -> Mapping[str, str]:
    """Less memory for a step, and the same result."""
    now = recipe.train.micro_batch
    size = recipe.train.batch_size if now in (0, "auto") else int(now)
    return {"train.micro_batch": str(size // 2)} if size > 1 else {}


def _slower(recipe: Recipe) -> Mapping[str, str]:
    return {"train.lr": f"{recipe.train.lr / 10:g}"}


def _patient(recipe: Recipe) -> Mapping[str, str]:
    return {"cohort.patience_s": f"{2 * recipe.cohort.patience_s:g}"}


def _masked(recipe: Recipe) -> Mapping[str, str]:
    return {} if recipe.secure.on else {"secure.on": "true"}


_DIVERGED = (Why.DIVERGED, Why.LOCAL_PART_DIVERGED, Why.ALGORITHM_DIVERGED, Why.UPDATE_NOT_FINITE, Why.STEP_DIVERGED)
_CHANGES = (  # by the code of a reason, of a site's error or of its refusal
    ({"out_of_memory"}, _smaller),
    ({*_DIVERGED}, _slower),
    ({"policy_plain"}, _masked),
    ({Why.NO_CONTACT, Why.NO_PROGRESS}, _patient),
)


def standing(run: RunView) -> str:
    """The state of a run with its reason; if the reason names the state, only the reason."""
    if not run.reason or run.why.code in NAMES_STATE:
        return told(run.why) or run.word
    return f"{run.word}: {told(run.why)}"


def failure(run: RunView) -> str:
    """The first cause of a failure with its site, as a sentence; empty if no client was lost."""
    if run.state != "failed" or run.cause is None:
        return ""
    why = refusals.in_words(run.cause.why)
    return _("First failure at {client}: {why}.", client=run.cause.client, why=why.rstrip("."))
