"""Finished models for the organizations that contributed to them."""

from __future__ import annotations

from murmur.protocol.errors import NotFound
from murmur.protocol.views import VersionView
from murmur.protocol.views.run_lists import RunQuery

from .service import Service


def contributed_version(service: Service, client: str, wanted: str) -> VersionView:
    """The version NAME@ALIAS, or the last one of a finished run: RUN, or the newest with this NAME.

    Raises NotFound unless the client contributed to that version, so that it can't probe for other models.
    """
    name, _, alias = wanted.partition("@")
    if alias:
        places = [(one.version.run, one.version.n) for one in service.aliases(name) if one.alias == alias]
    else:
        runs = service.some_runs([name]) or service.run_page(RunQuery(name=name[:64], state="finished", limit=1)).runs
        places = [(run.id, run.version) for run in runs if run.state == "finished" and name in (run.id, run.name)]
    for run, n in places:
        for version in service.versions(run, n=n):
            if client in version.who:
                return version
    raise NotFound(f"{client} has not contributed to a finished or promoted model {wanted!r}")
