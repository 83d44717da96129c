"""`murmur study status`: which sites are ready, told by their agents without a value."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from murmur.output import out, plain, print_json, print_table
from murmur.protocol.studies import ANALYSIS

from .releases import described, earlier_runs, late_sites, obstacles, state_of
from .runs import name_of

if TYPE_CHECKING:
    from murmur.client import Client


def show_status(client: Client, target: str, *, as_json: bool) -> None:
    view = client.study(name_of(target))
    runs = earlier_runs(client, view.name)
    clients, rows = client.clients(), list[dict[str, Any]]()
    sites = obstacles(clients, view)
    for site in (site for site in clients if site.id in sites):
        found, why = state_of(site, view), sites[site.id]
        yellow = [*found.yellow] if found else []
        rows.append({"site": site.id, "online": site.online, "ready": not why, "why": why, "yellow": yellow})
    if as_json:
        about = {
            "study": view.name,
            "sha256": view.sha256,
            "sites": rows,
            **view.model_dump(mode="json", include={"releases"}),
        }
        return print_json({**about, "runs": [run.id for run in runs]})
    print_table(
        f"{plain(view.name)}, {view.sha256[:12]}: {sum(bool(row['ready']) for row in rows)} sites are ready",
        ["site", "online", "", "columns to check"],
        [[r["site"], r["online"], r["why"] or "ready", ", ".join(map(str, r["yellow"]))] for r in rows],
    )
    if view.releases:
        out.print(plain(described(view.releases[-1])), soft_wrap=True)
        if later := sorted(sites.keys() - {*view.releases[-1].sites}):
            out.print(plain(late_sites(later, view)), soft_wrap=True)
    for run in runs[:10]:
        question = run.recipe.strategy.options.get("formula", run.recipe.strategy.name.removeprefix(ANALYSIS))
        release = view.release_of(run.recipe.cohort.clients) or "-"
        out.print(f"{run.id}  release {release}  {plain(str(question))}  {run.word}")
