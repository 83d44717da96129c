"""Which sites take part in a study's runs: those of its newest release."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from murmur.output import err, plain
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import ANALYSIS, FEWEST_SITES, Release, SiteStudy, StudyView

if TYPE_CHECKING:
    from murmur.client import Client
    from murmur.protocol.views import ClientView, RunView


def cohort(client: Client, name: str) -> tuple[str, ...]:
    """The sites of the next run; the first run freezes their list. Raises OperatorError if one can't take part."""
    study = _with_earlier_results(client, name)
    sites = obstacles(client.clients(), study)
    if study.releases:
        current = study.releases[-1]
        _check_ready(current.sites, sites, name)
        if later := sorted(sites.keys() - {*current.sites}):
            err.print(plain(late_sites(later, study)), soft_wrap=True)
        return current.sites
    if (waiting := [site for site, why in sites.items() if why]) and len(sites) - len(waiting) >= FEWEST_SITES:
        raise OperatorError(
            f"not ready: {', '.join(waiting)}. The first run freezes the list of sites, and a single site can't join "
            f"later. Wait, or continue without them: murmur study release {name}"
        )
    first = release(client, name)
    err.print(plain(described(first)), soft_wrap=True)
    return first.sites


def release(client: Client, name: str, chosen: Sequence[str] = ()) -> Release:
    """Freeze a list of sites, by default all that are ready. Raises OperatorError, or the coordinator's Conflict."""
    sites = obstacles(client.clients(), _with_earlier_results(client, name))
    _check_ready(chosen, sites, name)
    ready = [site for site, why in sites.items() if not why]
    if len(ready) < FEWEST_SITES:
        raise OperatorError(
            f"{len(ready)} sites are ready, {FEWEST_SITES} are needed: murmur study status {name} shows what is missing"
        )
    return client.release_study(name, [*chosen] or ready).releases[-1]


def described(release: Release) -> str:
    return f"release {release.n}: all results are sums over {', '.join(release.sites)}"


def late_sites(names: Sequence[str], study: StudyView) -> str:
    """Why these sites are left out, and what to do."""
    return (
        f"not in release {study.releases[-1].n}: {', '.join(names)}. A result with one more site, minus a result "
        f"without it, would reveal that site's sums. {FEWEST_SITES} or more new sites can join together: murmur study "
        f"release {study.name}"
    )


def state_of(site: ClientView, study: StudyView) -> SiteStudy | None:
    """What a site says of its table; None if it takes no part."""
    told = site.info.get("studies", {}).get(study.name)
    return SiteStudy.model_validate(told) if told and site.state == "active" else None


def obstacles(clients: Sequence[ClientView], study: StudyView) -> dict[str, str]:
    """Why each site of a study, or waiting client, can't take part; empty text if it is ready."""
    found: dict[str, str] = {}
    for site in clients:
        if site.state == "pending":
            found[site.id] = "waiting for approval: murmur coordinator approve"
        elif table := state_of(site, study):
            found[site.id] = _obstacle(table, study)
        elif site.state == "active" and not site.info.get("tasks"):
            found[site.id] = "its agent has not connected yet"
    return found


def earlier_runs(client: Client, name: str) -> list[RunView]:
    """Runs of a study, the newest first."""
    return [run for run in client.runs(task=name) if run.recipe.strategy.name.startswith(ANALYSIS)]


def _obstacle(table: SiteStudy, study: StudyView) -> str:
    if not table.sha256:
        return "its table can't be read, or has no map.toml"
    if table.sha256 != study.sha256:
        return "has accepted an earlier dictionary"
    return f"doesn't fit: {', '.join(table.red)}" if table.red else ""


def _check_ready(chosen: Sequence[str], sites: dict[str, str], study: str) -> None:
    for site in chosen:
        if why := sites.get(site, "does not take part"):
            raise OperatorError(f"{site}: {why}. See murmur study status {study}")


def _with_earlier_results(client: Client, name: str) -> StudyView:
    """The study. If it has results but no release, as after an upgrade, their sites become release 1."""
    study = client.study(name)
    for run in () if study.releases else earlier_runs(client, name):
        if run.version and run.recipe.cohort.clients:
            return client.release_study(name, [*run.recipe.cohort.clients])
    return study
