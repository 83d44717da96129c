"""What organizations can read about runs: requests to them, and the finished models that they contributed to."""

from __future__ import annotations

from murmur.protocol.errors import NotFound
from murmur.protocol.reasons import Why
from murmur.protocol.views import ClientView, VersionView
from murmur.protocol.views.run_lists import RunQuery
from murmur.protocol.views.run_request import MAX_NAMED_SITES, RunRequest

from .service import Service


def run_request(service: Service, client: str, run_id: str) -> RunRequest:
    """Return what a site is shown about a run that asks for its participation, including the other sites.

    Raises:
        NotFound: The run is unknown or a simulation, or it can't select this client.
    """
    for run in service.runs_by_ids([run_id]):  # at most one
        sites_with_task = {
            site.id: site
            for site in service.clients()
            if site.state == "active" and run.recipe.task in site.info.get("tasks", ())
        }
        cohort = run.recipe.cohort.among(list(sites_with_task))  # those that the recipe allows
        if client in cohort and not run.simulation:
            other_sites = [_site_label(sites_with_task[name]) for name in cohort if name != client]
            run_fields = run.model_dump(include={"description", "tags", "rounds"})
            return RunRequest(
                **run_fields,
                requested_by=run.created_by,
                sites=tuple(other_sites[:MAX_NAMED_SITES]),
                site_count=len(other_sites),
            )
    raise NotFound(Why.NO_RUN(run=run_id))


def contributed_version(service: Service, client: str, reference: str) -> VersionView:
    """Return the promoted or final version that a reference names, if the client contributed to it.

    Args:
        service: The coordinator's service.
        client: The client that asks.
        reference: NAME@ALIAS for a promoted version. RUN, RUN@N or NAME for a version with which a run has finished,
            where NAME stands for the newest finished run with this name.

    Raises:
        NotFound: There is no such version, or the client did not contribute to it. The error is the same in both
            cases, so that a client can't probe for other models.
    """
    for run_id, n in _candidate_versions(service, reference):
        for version in service.versions(run_id, n=n, most=1):
            if version.n == n and client in version.who:
                return version
    raise NotFound(f"{client} has not contributed to a finished or promoted model {reference!r}")


def _candidate_versions(service: Service, reference: str) -> list[tuple[str, int]]:
    """Return the run id and number of each promoted or final version that a reference may mean, newest first."""
    name, _, suffix = reference.partition("@")
    if suffix and not suffix.isdecimal():
        return [(alias.version.run, alias.version.n) for alias in service.aliases(name) if alias.alias == suffix]

    runs = service.runs_by_ids([name])
    if not runs:
        runs = service.run_page(RunQuery(name=name[:64], state="finished", limit=1)).runs
    matching_runs = [run for run in runs if name in (run.id, run.name)]
    final_versions = [(run.id, n) for run in matching_runs for n in service.finished_versions(run)]
    return [(run_id, n) for run_id, n in final_versions if suffix in ("", str(n))]


def _site_label(site: ClientView) -> str:
    return f"{site.display_name} ({site.id})" if site.display_name else site.id
