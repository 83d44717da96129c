"""What organizations can read about runs: requests to them, and the finished models that they contributed to."""

from __future__ import annotations

from murmur.protocol.errors import NotFound
from murmur.protocol.reasons import Why
from murmur.protocol.views import VersionView
from murmur.protocol.views.run_lists import RunQuery
from murmur.protocol.views.run_request import NAMED, RunRequest

from .service import Service


def run_request(service: Service, client: str, run_id: str) -> RunRequest:
    """Raises NotFound unless the run may select the client."""
    for run in service.some_runs([run_id]):
        able = {
            c.id: c for c in service.clients() if c.state == "active" and run.recipe.task in c.info.get("tasks", ())
        }
        if client in (cohort := run.recipe.cohort.among(list(able))) and not run.simulation:
            others = [f"{able[n].display_name} ({n})" if able[n].display_name else n for n in cohort if n != client]
            about = run.model_dump(include={"description", "tags", "rounds"})
            return RunRequest(**about, requested_by=run.created_by, sites=tuple(others[:NAMED]), site_count=len(others))
    raise NotFound(Why.NO_RUN(run=run_id))


def contributed_version(service: Service, client: str, wanted: str) -> VersionView:
    """The version NAME@ALIAS, or one with which a run has finished: RUN, RUN@N, or the newest run with this NAME.

    Raises NotFound unless the client contributed to that version, so that it can't probe for other models.
    """
    name, _, alias = wanted.partition("@")
    if alias and not alias.isdecimal():
        places = [(one.version.run, one.version.n) for one in service.aliases(name) if one.alias == alias]
    else:
        runs = service.some_runs([name]) or service.run_page(RunQuery(name=name[:64], state="finished", limit=1)).runs
        places = [(run.id, n) for run in runs if name in (run.id, run.name) for n in service.finished_versions(run)]
        places = [(run, n) for run, n in places if alias in ("", str(n))]
    for run, n in places:
        for version in service.versions(run, n=n):
            if client in version.who:
                return version
    raise NotFound(f"{client} has not contributed to a finished or promoted model {wanted!r}")
