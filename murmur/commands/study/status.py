"""`murmur study status`: which sites are ready, as their agents report it without any value."""

from pathlib import Path
from typing import TYPE_CHECKING

from murmur.commands.output import out, plain, print_json, print_table
from murmur.protocol.result_names import describe_analysis
from murmur.protocol.studies import MIN_SITES, Release, SiteStatus
from murmur.protocol.system.commands import command_line

if TYPE_CHECKING:
    from murmur.study import PublishedStudy


def show_status(study: PublishedStudy, *, owner: str | None, data: Path | None, as_json: bool) -> None:
    """Print whether each site is ready, the owner, the current release, and the ten newest runs; as JSON, all runs."""
    sites = study.status()
    runs = study.runs()
    if as_json:
        rows = [site.model_dump(exclude={"obstacle"}) | {"ready": site.ready, "why": site.why()} for site in sites]
        document = {"study": study.name, "sha256": study.sha256, "sites": rows, "runs": [run.id for run in runs]}
        return print_json(document | {"owner": owner} | study.model_dump(mode="json", include={"releases"}))

    ready_count = sum(site.ready for site in sites)  # for every analysis
    print_table(
        f"{plain(study.name)}, {study.sha256[:12]}: {ready_count} sites are ready",
        ["site", "online", "", "yellow: to check or confirm"],
        [[site.site, site.online, _describe_site(site), ", ".join(site.yellow)] for site in sites],
    )
    if any(site.red and not site.obstacle for site in sites):  # red columns are missing or don't fit at the site
        out.print("A site takes part in all analyses that don't need a column that doesn't fit there.", soft_wrap=True)

    if owner:
        out.print(f"owner: {plain(owner)}")
    for line in release_lines(study, data):
        out.print(plain(line), soft_wrap=True)

    for run in runs[:10]:
        strategy = run.recipe.strategy
        # The number of the release, the frozen list of sites, that the run sums over.
        release = study.release_of(run.recipe.cohort.clients, strategy.options) or "-"
        out.print(f"{run.id}  release {release}  {plain(describe_analysis(run))}  {run.word}", soft_wrap=True)


def _describe_site(site: SiteStatus) -> str:
    status = site.why() or "ready"
    return f"{status} (outdated agent)" if site.outdated else status


def describe_release(release: Release) -> str:
    """Return a line with a release's number and its sites."""
    return f"release {release.n}: all results are sums over {', '.join(release.sites)}"


def release_lines(study: PublishedStudy, data: Path | None = None) -> list[str]:
    """Return up to two lines: the current release, and why sites that came later are left out of it."""
    lines = [describe_release(release) for release in study.releases[-1:]]
    if late_sites := study.late_sites(study.status()):
        release_command = command_line("murmur", "study", "release", study.name, data=data)
        lines.append(
            f"not in release {study.releases[-1].n}: {', '.join(late_sites)}. A result with one more site, minus a "
            f"result without it, would reveal that site's sums. {MIN_SITES} or more new sites can join together: "
            f"{release_command}"
        )
    return lines
