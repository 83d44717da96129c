"""Says which data a run has trained on. A site names its data after the first run that used exactly these rows."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from murmur.protocol.site_code import first_run_with
from murmur.protocol.views import RunView

from ..text.language import _
from ..text.refusals import names

MOST_PARTS = 4  # sets of data that a line names


def data_line(run: RunView) -> str:
    """Return a run's data as sentences; "" if no site has named it."""
    description = describe_data(run)
    if not description:
        return ""
    line = _("Training data, as the code prepares it: {description}.", description=description)
    if any(first_run_with(name) != run.id for name in run.training_data):
        # This must not depend on whether a site has left out rows, which would show that a few have changed.
        line += " " + _("A site uses new rows only when it has about five. Its log says if any are waiting.")
    return line


def describe_data(run: RunView) -> str:
    """Return words such as "new at a; as in run heart-1a2b3c4d at b, c"."""
    new_first = sorted(run.training_data, key=lambda name: (first_run_with(name) != run.id, name))
    parts = [_describe_part(run, name, run.training_data[name]) for name in new_first]
    if len(parts) > MOST_PARTS:
        parts = [*parts[:MOST_PARTS], "…"]
    return "; ".join(parts)


def _describe_part(run: RunView, name: str, sites: Sequence[str]) -> str:
    if first_run_with(name) == run.id:
        with_new = [site for site in sites if site not in run.first_data]
        with_first = [site for site in sites if site in run.first_data]
        parts = ((_("new at {clients}"), with_new), (_("first used at {clients}"), with_first))
        return "; ".join(text.format(clients=names(of_text)) for text, of_text in parts if of_text)
    if first_used := run.data_first_used.get(name):
        return _("as in run {run} of {date} at {clients}", run=name, date=first_used.isoformat(), clients=names(sites))
    return _("as in run {run} at {clients}", run=name, clients=names(sites))


def data_warnings(run: RunView) -> Iterator[str]:
    """Yield a sentence if sites have trained on more than one set of rows."""
    sets_by_site = Counter(site for sites in run.training_data.values() for site in sites)
    if changed := sorted(site for site, sets in sets_by_site.items() if sets > 1):
        yield _("The training data at {clients} has changed during the run.", clients=names(changed))


def by_site(sites_by_name: Mapping[str, Sequence[str]]) -> dict[str, str]:
    """Return the name of each site's data or file, or all names if it has changed during the run."""
    texts: dict[str, str] = {}
    for name, sites in sites_by_name.items():
        for site in sites:
            texts[site] = f"{texts[site]}, {name}" if site in texts else name
    return texts
