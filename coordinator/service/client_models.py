"""What organizations can read about runs: requests to them, and the finished models that they contributed to."""

from murmur.protocol.encoding import b64
from murmur.protocol.errors import BadRequest, NotFound, OperatorError
from murmur.protocol.reasons import Why
from murmur.protocol.result_names import choose_run
from murmur.protocol.views import ClientView, RunView, VersionView
from murmur.protocol.views.run_lists import MAX_RUNS, RunQuery
from murmur.protocol.views.run_request import MAX_NAMED_SITES, RunRequest

from .service import Service


def run_request(service: Service, client: str, run_id: str, *, all_keys: bool = False) -> RunRequest:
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
            others = [name for name in cohort if name != client]
            named = others[:MAX_NAMED_SITES]
            keys = service.public_keys(others if all_keys else named)
            run_fields = run.model_dump(include={"description", "tags"})
            return RunRequest(
                **run_fields,
                rounds=run.rounds if run.known_rounds else 0,
                requested_by=run.created_by,
                sites=tuple(_site_label(sites_with_task[name]) for name in named),
                site_count=len(others),
                keys={name: b64(key) for name, key in keys.items()},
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
        BadRequest: NAME is that of different analyses that the client took part in.
    """
    for run_id, n in _candidate_versions(service, client, reference):
        for version in service.versions(run_id, n=n, most=1):
            if version.n == n and client in version.who:
                return version
    raise NotFound(f"{client} has not contributed to a finished or promoted model {reference!r}")


def _candidate_versions(service: Service, client: str, reference: str) -> list[tuple[str, int]]:
    """Return the run id and number of each promoted or final version that a reference may mean, newest first."""
    name, _, suffix = reference.partition("@")
    if suffix and not suffix.isdecimal():
        return [(alias.version.run, alias.version.n) for alias in service.aliases(name) if alias.alias == suffix]

    runs = service.runs_by_ids([name]) or _newest_with_name(service, client, name)
    matching_runs = [run for run in runs if name in (run.id, run.name)]
    final_versions = [(run.id, n) for run in matching_runs for n in service.finished_versions(run)]
    return [(run_id, n) for run_id, n in final_versions if suffix in ("", str(n))]


def _newest_with_name(service: Service, client: str, name: str) -> list[RunView]:
    """Return the newest finished run with this name, if there is one. Raises BadRequest if the name is ambiguous."""
    query = RunQuery(name=name[:64], state="finished", limit=MAX_RUNS)
    pages = [service.run_page(query)]
    while pages[-1].after:
        pages.append(service.run_page(query.model_copy(update={"after": pages[-1].after})))
    runs = [run for page in pages for run in page.runs]

    # The error lists the candidates, so it must only have runs that the client took part in.
    own_runs = [run for run in runs if client in run.recipe.cohort.clients]
    if not own_runs or own_runs[0] is not runs[0]:
        return runs[:1]
    try:
        return [choose_run(name, own_runs)]
    except OperatorError as error:
        raise BadRequest(error.detail) from None


def _site_label(site: ClientView) -> str:
    return f"{site.display_name} ({site.id})" if site.display_name else site.id
