"""All groups that a regression's terms single out. The server checks them for all sites, and a named site its own."""

from collections.abc import Collection, Iterator

from murmur.studies.design import Array, Design
from murmur.studies.disclosure.analysis import Census
from murmur.studies.disclosure.causes import Cause
from murmur.studies.disclosure.cells import SiteData

from . import corners, guards, term_values


def cells(design: Design, data: SiteData, complete_rows: Array, crossed: Collection[str]) -> guards.Cells:
    """Return a site's groups of complete rows. The arguments are those of `guards.cells`."""
    masks = guards.cells(design, data, complete_rows, crossed)
    masks |= term_values.cells(design, data, complete_rows)
    masks |= corners.cells(design, data, complete_rows)
    return masks


def causes(design: Design, census: Census, *, within_sites: bool) -> Iterator[Cause]:
    """Yield a cause for each of these groups that is small, except those of `guards.outcome_cause`."""
    yield from guards.causes(design, census)
    yield from term_values.causes(census)
    yield from corners.causes(census, within_sites=within_sites)
