"""The groups that a term singles out by its values, although no category names them. These are the keys of `cells`:

"beyond", name          by outcome, the rows in which a term lacks its most common, its lowest and its highest value
"curve", column         if a column has k terms, the rows without its k most common values; then these by outcome
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from murmur.studies.design import Array, Design
from murmur.studies.disclosure.analysis import Census
from murmur.studies.disclosure.causes import Cause
from murmur.studies.disclosure.cells import SiteData

from .guards import Cells, revealed_outcomes, strata_of


def cells(design: Design, data: SiteData, complete_rows: Array) -> Cells:
    """Return a site's groups of complete rows, by the keys in the module's docstring."""
    return _beyond_cells(design, data, complete_rows) | _curve_cells(design, data, complete_rows)


def causes(census: Census) -> Iterator[Cause]:
    """Yield a cause for each of the groups of `cells` that is small."""
    for key, counts in census.cells.items():
        match key:
            case ("beyond", str(name)):
                group = f"within sites or strata, the group with an unusual value of {name} and one outcome"
                yield from counts.cause_if_small(name, group, f"leave out {name}")
            # A site only knows its own most common values, so even a count of 0 is not safe.
            case ("curve", str(name)) if counts.small().any() or not counts.people[0]:
                group = f"{name} has too few different values for its terms. The group with further values"
                yield counts.cause(name, group, f"use fewer terms of {name}, or cut()")
            case _:
                pass


def off_the_ends(values: Array, groups: list[Array]) -> tuple[Array, Array]:
    """Return the rows above the lowest value of their group, and those below its highest."""
    above_lowest = np.zeros(len(values), bool)
    below_highest = np.zeros(len(values), bool)
    for rows in filter(np.any, groups):
        above_lowest[rows] = values[rows] > values[rows].min()
        below_highest[rows] = values[rows] < values[rows].max()
    return above_lowest, below_highest


def by_outcome(design: Design, data: SiteData, rows: Array) -> list[Array]:
    """Return the parts of a group that its sum of the outcome describes."""
    parts = [rows & outcome for outcome in revealed_outcomes(design, data)]
    if design.binary:
        return parts
    outcome_data = replace(data, columns={"outcome": design.outcome.scaled_values(data.columns, len(rows))})
    return [*parts, rows, outcome_data.unusual("outcome", rows)]


def _beyond_cells(design: Design, data: SiteData, complete_rows: Array) -> Cells:
    """Return the cells "beyond". A number with two values, or a dose that is mostly 0, also forms groups."""
    strata = strata_of(design, data, complete_rows)

    masks: Cells = {}
    for term in design.terms[1:]:
        if term.categorical and not design.formula.strata:
            continue  # `guards.cells` has these
        values = term.scaled_values(data.columns, len(complete_rows))
        term_data = replace(data, columns={"term": values})
        unusual = np.zeros_like(complete_rows)
        for rows in strata:
            unusual |= term_data.unusual("term", rows)
        for side in (unusual, *off_the_ends(values, strata)):
            masks.setdefault(("beyond", term.column), []).extend(by_outcome(design, data, side))
    return masks


def _curve_cells(design: Design, data: SiteData, complete_rows: Array) -> Cells:
    """Return the cells "curve". A curve with k terms can be 0 at k values, and so describe the other rows alone."""
    columns_of_terms = ({name for factor in term.factors for name in factor.variable.columns} for term in design.terms)
    term_counts = Counter(names.pop() for names in columns_of_terms if len(names) == 1)
    numeric = {
        name for variable in design.formula.variables if not variable.column.categories for name in variable.columns
    }

    masks: Cells = {}
    for name, term_count in term_counts.items():
        if term_count > 1 and name in numeric:
            other_values = data.unusual(name, complete_rows, usual=term_count)
            masks["curve", name] = [other_values, *by_outcome(design, data, other_values)]
    return masks
