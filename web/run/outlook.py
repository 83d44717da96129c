"""Whether a run can continue, what it waits for, and who can act. Pages and commands all ask `outlook`."""

from dataclasses import dataclass

from murmur.protocol.reasons import Why
from murmur.protocol.views import RunDetail, SiteWait

from ..text.language import _
from ..text.refusals import names
from .summary import waits_for

# By default, only a site's staff can end its wait.
_FOR_ADMINS = {
    Why.SUSPENDED,
    Why.NOT_APPROVED,
    Why.REVOKED,
    Why.NOT_ENROLLED,
    Why.NAMED_CLIENTS_GONE,
    Why.NOISE_UNKNOWN,
}
_FOR_OWNER = {
    Why.APP_NEEDS_NOISE,
    Why.CODE_NOT_OFFERED,
    Why.NO_TRAINING_DATA,
    Why.TOO_FEW_NAMED,
    Why.EARLIER_CLIENTS_NEEDED,
    Why.SITES_DEMAND_WAITING,
    Why.NO_SUM_ACCEPTED,
}
_PASSING = {
    Why.OUTSIDE_HOURS,
    Why.BUSY,
    Why.MEMORY_HELD,
    Why.QUEUED,
    Why.RUN_AHEAD,
    Why.CHECKING_CODE,
    Why.CHECKS_AWAITED,
    Why.VALUES_AWAITED,
    Why.TOO_FEW_FAST,
    Why.SHARES_AWAITED,
    Why.SAME_SITES_AWAITED,
    Why.KEY_UNCONFIRMED,  # the sites that must confirm it have waits of their own
}


@dataclass(frozen=True, kw_only=True, slots=True)
class Outlook:
    """What lies ahead of a run.

    Attributes:
        can_continue: False once it has ended. The coordinator ends a run whose round can never start.
        cause: Why its round waits; empty if it does not, or only for the work of `sites`.
        sites: The sites that are not working, each with its reason.
        who: A sentence about who can act; empty if nothing holds the run up, or if that passes by itself.
    """

    can_continue: bool
    cause: str = ""
    sites: tuple[SiteWait, ...] = ()
    who: str = ""


def outlook(detail: RunDetail) -> Outlook:
    run = detail.run
    if run.over:
        return Outlook(can_continue=False)
    if run.state == "paused":
        who = _("Who can act: {who}", who=_("the run's owner or an admin") if run.paused_by else _("an admin"))
        return Outlook(can_continue=True, who="" if run.simulation else who)

    cause = waits_for(detail.current)
    actors = _actors(detail.current.why.code if detail.current and cause else None, detail.waits)
    who = _("Who can act: {who}", who="; ".join(actors)) if actors else ""
    return Outlook(can_continue=True, cause=cause, sites=detail.waits, who=who)


def _actors(cause: Why | None, waits: tuple[SiteWait, ...]) -> list[str]:
    codes = {cause, *(wait.why.code for wait in waits)}
    staffed = [wait.client for wait in waits if wait.why.code not in _FOR_ADMINS | _FOR_OWNER | _PASSING]
    lacks_sites = cause is not None and not waits and cause not in _FOR_OWNER | _PASSING
    several_offline = sum(wait.why.code is Why.OFFLINE for wait in waits) > 1  # perhaps the coordinator's network

    actors: list[str] = []
    if staffed:
        actors.append(_("the staff of {sites}", sites=names(staffed)))
    if codes & _FOR_ADMINS or lacks_sites or several_offline:
        actors.append(_("an admin"))
    if codes & _FOR_OWNER:
        actors.append(_("the run's owner"))
    return actors
