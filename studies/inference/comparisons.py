"""Whether enough sites compare the values of each term, in a model that only compares rows within sites.

Otherwise an estimate would be that of one or two sites. A term's *minority* is the rows that lack its most common value
in their site and stratum. They carry the comparison. These are the keys of `cells`:

    "varying"                       for each term, all complete rows of the site, or its strata, if it varies there
    "minority"                      for each term, its minority, if the site has at least two such people
    "compared", name                like "varying", for each way to divide the categories of a variable or interaction
    "compared minority", name       like "minority", for each of these ways
"""

from collections.abc import Iterator
from dataclasses import replace
from itertools import combinations

import numpy as np
import torch
from torch import Tensor

from murmur.protocol.studies import ENOUGH_PEOPLE, MIN_SITES
from murmur.studies.design import Array, Design
from murmur.studies.disclosure.analysis import Census
from murmur.studies.disclosure.causes import Cause
from murmur.studies.disclosure.cells import CELL_SITES, Counts, SiteData

from .guards import Cells, category_groups, outcome_masks, strata_of

# N = rows

MOST_DIVIDED = 8  # categories for which all divisions in two are checked; of more, each is set against the rest


def cells(design: Design, data: SiteData, complete_rows: Array) -> Cells:
    """Return a site's groups, by the keys in the module's docstring. The intercept varies in all informative rows."""
    informative_rows = _informative_rows(design, data, complete_rows)
    strata = strata_of(design, data, informative_rows)

    masks: Cells = {"varying": [informative_rows], "minority": [np.zeros_like(complete_rows)]}
    for values in design.inputs(data.columns, len(complete_rows)).T[1:]:
        varying_rows, minority = _variation(data, values, strata)
        masks["varying"].append(varying_rows)
        masks["minority"].append(_if_several_people(data, minority))

    # Each term may vary at many sites, although only one site has the reference too.
    for name, categories in category_groups(design, data, complete_rows).items():
        divisions = [*_divisions([*categories.values()], strata)]
        masks["compared", name] = [compared_rows for compared_rows, _ in divisions]
        masks["compared minority", name] = [_if_several_people(data, minority) for _, minority in divisions]
    return masks


def compared_terms(design: Design, data: SiteData, complete_rows: Array) -> Tensor:
    """Return a mask of the terms about which this site's rows say anything: those with rows in "varying"."""
    informative_rows = _informative_rows(design, data, complete_rows)
    inputs = design.inputs(data.columns, len(complete_rows))
    varies = np.zeros(len(design.terms), bool)
    for rows in strata_of(design, data, informative_rows):
        varies |= np.ptp(inputs[rows], axis=0) > 0
    varies[0] = informative_rows.any()
    return torch.from_numpy(varies)


def levels_compared_at_few_sites(census: Census, name: str) -> Tensor:
    """Return a mask of a variable's categories that too few sites compare with the others."""
    level_count = len(census.cells["categories", name].people)
    return _at_few_sites(census.cells["compared", name], census.cells["compared minority", name])[:level_count]


def causes(design: Design, places: list[int], census: Census) -> Iterator[Cause]:
    """Yield a cause for each term whose estimate would be that of too few sites or people.

    Args:
        design: The design without its unused categories.
        places: The indices of its terms among all terms.
        census: The counts of all sites.
    """
    is_cox = design.family.is_time_to_event
    at_few_sites = _at_few_sites(census.cells["varying"], census.cells["minority"])[places]
    if at_few_sites[0]:
        remedy = "add sites that have events" if is_cox else "omit --site-effects"
        yield Cause(("the outcome",), f"the outcome varies within fewer than {MIN_SITES} sites: {remedy}")
        return

    within = "the strata of " if design.formula.strata else ""
    few_sites = f"within {within}fewer than {MIN_SITES} sites, or apart from one site only in a few people"
    ending = (
        ", and a Cox regression only compares rows within sites: leave out this term"
        if is_cox
        else ": leave out this term, or omit --site-effects"
    )
    for term, is_at_few_sites in zip(design.terms, at_few_sites, strict=True):
        if is_at_few_sites:
            yield Cause((term.column,), f"{term.name} varies {few_sites}{ending}")

    for key, counts in census.cells.items():
        match key:
            case ("compared", str(name)) if _at_few_sites(counts, census.cells["compared minority", name]).any():
                yield Cause((name,), f"some categories of {name} meet the others {few_sites}{ending}")
            case _:
                pass


def _at_few_sites(compared: Counts, minority: Counts) -> Tensor:
    """Return a mask of the comparisons that too few sites make, or that one site makes nearly alone.

    A site's capped count is at most `ENOUGH_PEOPLE`, so twice as many leave enough people to the other sites.
    """
    needed_people = (minority.people / 2).clamp(max=2 * ENOUGH_PEOPLE)
    is_lopsided = (minority.sites < CELL_SITES) | (minority.capped_people < needed_people)
    return compared.small(MIN_SITES) | (is_lopsided & (minority.people > 0))


def _informative_rows(design: Design, data: SiteData, complete_rows: Array) -> Array:
    """Return the complete rows if the site has what a fit within it needs: both of a binary outcome, or an event."""
    outcomes = outcome_masks(design, data)
    needs_both = design.family.binary and not design.family.is_time_to_event
    needed_outcomes = outcomes if needs_both else outcomes[:1]
    return complete_rows & all((complete_rows & rows).any() for rows in needed_outcomes)


def _variation(data: SiteData, values: Array, strata: list[Array]) -> tuple[Array, Array]:
    """Return the rows of the strata in which these values vary, and the minority."""
    value_data = replace(data, columns={"values": values})
    varying_rows = np.zeros(len(values), bool)
    minority = np.zeros(len(values), bool)
    for rows in strata:
        unusual_rows = value_data.unusual("values", rows)
        varying_rows |= rows & unusual_rows.any()
        minority |= unusual_rows
    return varying_rows, minority


def _divisions(categories: list[Array], strata: list[Array]) -> Iterator[tuple[Array, Array]]:
    """Yield the same as `_variation` for each way to divide categories in two, first for each against the rest."""
    largest_part = len(categories) // 2 if len(categories) <= MOST_DIVIDED else 1
    for size in range(1, largest_part + 1):
        for part in combinations(categories, size):
            in_part = np.logical_or.reduce(part)
            compared_rows = np.zeros_like(in_part)
            minority = np.zeros_like(in_part)
            for rows in strata:
                smaller_side = min(rows & in_part, rows & ~in_part, key=np.count_nonzero)
                compared_rows |= rows & smaller_side.any()
                minority |= smaller_side
            yield compared_rows, minority


def _if_several_people(data: SiteData, rows: Array) -> Array:
    """Return these rows, or none if they are one person's, who must not make a site count."""
    people = data.people[rows]
    return rows & (people != people[:1]).any()
