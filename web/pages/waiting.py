"""What waits for a person or a site, for the overview."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from urllib.parse import quote

from murmur.protocol.studies import StudyView, site_statuses
from murmur.protocol.views import ClientView, RunDetail

from ..run import summary
from ..text import refusals
from ..text.language import _
from ..text.waits import brief_wait_lines

MOST_REASONS = 4  # of one entry; its page has all


@dataclass(frozen=True, kw_only=True, slots=True)
class Waiting:
    """Something that can't continue until someone acts.

    Attributes:
        text: A sentence that says what waits, and for whom.
        address: The page with the details.
        reasons: A line for each site or cause.
    """

    text: str
    address: str
    reasons: Sequence[str] = ()

    @property
    def shown_reasons(self) -> Sequence[str]:
        return self.reasons[:MOST_REASONS]


def waiting(running: Sequence[RunDetail], clients: Sequence[ClientView], studies: Sequence[StudyView]) -> list[Waiting]:
    """Return what waits: new clients for an admin, then runs and studies for people and sites."""
    return [*_new_clients(clients), *_held_runs(running), *_unready_studies(studies, clients)]


def what_it_waits_for(detail: RunDetail) -> str:
    """Return the first reason why a running run doesn't continue, or ""."""
    if summary.only_awaits_turn(detail):
        return _("Waiting for its turn: {why}.", why=summary.waits_for(detail.current))
    return next((reason for held in _held_runs([detail]) for reason in held.reasons), "")


def _new_clients(clients: Sequence[ClientView]) -> Iterator[Waiting]:
    if names := [client.full_name for client in clients if client.state == "pending"]:
        text = _("New sites wait for an admin to approve their keys: {names}", names=refusals.names(names))
        yield Waiting(text=text, address="/clients")


def _held_runs(running: Sequence[RunDetail]) -> Iterator[Waiting]:
    """Yield the runs that a person has paused or that lack sites. A pause by the coordinator itself is an alert."""
    for detail in running:
        run = detail.run
        address = f"/runs/{quote(run.id, safe='')}"
        if run.simulation:
            continue

        if run.paused_by:
            text = _("The run {run} waits for {owner} or an admin to resume it", run=run.name, owner=run.created_by)
            yield Waiting(text=text, address=address)
        elif detail.waits:
            sites = refusals.names([wait.client for wait in detail.waits])
            text = _("The run {run} waits for {sites}", run=run.name, sites=sites)
            yield Waiting(text=text, address=address, reasons=brief_wait_lines(detail.waits))
        elif (reason := summary.waits_for(detail.current)) and not summary.only_awaits_turn(detail):
            yield Waiting(text=_("The run {run} waits for sites", run=run.name), address=address, reasons=[reason])


def _unready_studies(studies: Sequence[StudyView], clients: Sequence[ClientView]) -> Iterator[Waiting]:
    """Yield the studies with approved sites whose staff have to accept the dictionary or repair their table."""
    members = [client for client in clients if client.state == "active" and client.info.get("studies")]
    for study in studies:
        unready = [status for status in site_statuses(members, study) if status.obstacle]
        if unready:
            sites = refusals.names([status.site for status in unready])
            yield Waiting(
                text=_("The study {study} waits for {sites}", study=study.name, sites=sites),
                address=f"/studies/{quote(study.name, safe='')}",
                reasons=[_("{names}: {reason}", names=site.site, reason=site.why(words=_)) for site in unready],
            )
