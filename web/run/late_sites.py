"""What a run's page and the terminal say about slow sites: who is late, and when late updates would help."""

from collections import Counter, defaultdict
from collections.abc import Iterator

from murmur.protocol.reasons import Why
from murmur.protocol.views import AssignmentView, RunDetail

from ..text.language import _, many
from ..text.refusals import names

OFTEN = 3  # rounds; a site that was dropped from so many is slow, and not unlucky


def late_lines(detail: RunDetail) -> Iterator[str]:
    """Yield a sentence for each site that is late now, for each one's earlier late updates, and on the metrics."""
    ages_by_site = defaultdict[str, list[int]](list)
    for n, assignment in _assignments(detail):
        if assignment.why.code is Why.COUNTED_LATE:
            ages_by_site[assignment.client].append(int(assignment.why.values["n"]) - n)
        elif assignment.why.code is Why.STILL_TRAINING and detail.current and detail.current.n > n:
            yield _(
                "{client} is {rounds} late with its update of round {n}.",
                client=assignment.client,
                rounds=many(detail.current.n - n, "round"),
                n=n,
            )

    for site, ages in sorted(ages_by_site.items()):
        yield _(
            "Since round {n}, {updates} of {client} counted late, by at most {rounds}.",
            n=detail.rounds[0].n,  # a page reads only the newest rounds
            updates=many(len(ages), "update"),
            client=site,
            rounds=many(max(ages), "round"),
        )

    run = detail.run
    if run.recipe.cohort.max_late and run.metric and (sites_of_best := run.best[run.metric].sites):
        all_sites = {site for point in detail.metrics for site in point.sites}
        if missing := sorted(all_sites.difference(sites_of_best)):
            yield _(
                "Most versions, and the best, were measured without {clients}. The final evaluation asks all sites.",
                clients=names(missing),
            )


def slow_site_warnings(detail: RunDetail) -> Iterator[str]:
    """Yield a warning if the run throws away the work of slow sites, with the setting that would keep it."""
    recipe = detail.run.recipe
    if recipe.cohort.max_late:
        too_late = {part.client for _n, part in _assignments(detail) if part.why.code is Why.UPDATE_TOO_OLD}
        if too_late:
            yield _(
                "Updates of {clients} were dropped, because they were more than {rounds} late. To keep them, start a "
                "run with a higher cohort.max_late.",
                clients=names(sorted(too_late)),
                rounds=many(recipe.cohort.max_late, "round"),
            )
        return

    if recipe.why_not_late() or recipe.dp.mode != "off":
        return
    if slow := _often_dropped(detail):
        yield _(
            "Rounds keep closing without {clients}, whose work is lost. To keep it, start a run with cohort.max_late = "
            "10 and cohort.over_select = 1.",
            clients=names(slow),
        )


def _often_dropped(detail: RunDetail) -> list[str]:
    """Return the sites that were too slow for several rounds, and for most of those that asked them."""
    asked = Counter[str]()
    dropped = Counter[str]()
    for _n, assignment in _assignments(detail):
        asked[assignment.client] += 1
        dropped[assignment.client] += assignment.why.code in (Why.LATE, Why.NO_PROGRESS)
    return sorted(site for site, count in dropped.items() if count >= OFTEN and 2 * count > asked[site])


def _assignments(detail: RunDetail) -> Iterator[tuple[int, AssignmentView]]:
    """Yield the assignments of a run's training rounds, each with the number of its round."""
    for round in detail.rounds:
        if round.kind == "train":
            yield from ((round.n, assignment) for assignment in round.assignments)
