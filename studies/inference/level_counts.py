"""The rows and events at each level of a regression's categorical terms, which papers print beside the estimates.

The key ("unused rows", name) of `cells` has what a reader gets by subtracting these counts from each other or from a
table of all rows: by level, the complete rows without the event, and by level and outcome, the rows that are not used.
"""

from collections.abc import Collection

from murmur.studies.design import Array, Design
from murmur.studies.disclosure.analysis import Census
from murmur.studies.disclosure.cells import SiteData
from murmur.studies.formulas.variables import Variable

from .guards import Cells


def cells(design: Design, data: SiteData, complete_rows: Array, crossed: Collection[str]) -> Cells:
    """Return the groups that the counts would show. `crossed` has the variables that sites may count by outcome."""
    outcome = design.outcome.scaled_values(data.columns, len(complete_rows))

    masks: Cells = {}
    for variable in _counted_variables(design):
        if variable.name not in crossed:
            continue
        values = variable.values(data.columns)
        parts = [complete_rows & (outcome == 0), ~complete_rows & (outcome == 0), ~complete_rows & (outcome == 1)]
        levels = range(len(variable.column.categories))
        masks["unused rows", variable.name] = [part & (values == level) for level in levels for part in parts]
    return masks


def published(design: Design, census: Census) -> dict[str, dict[str, dict[str, int]]]:
    """Return the result's `level_counts`, without the variables for which they would reveal a small group."""
    counts: dict[str, dict[str, dict[str, int]]] = {}
    for variable in _counted_variables(design):
        name = variable.name
        if census.cells["unused rows", name].small().any():
            continue

        categories = variable.column.categories
        rows = census.cells["categories", name].rows
        events = census.cells["crossed", name].rows.reshape(len(categories), -1)[:, 0]
        counts[name] = {
            code: {"rows": int(rows[level]), "events": int(events[level])}
            for level, code in enumerate(categories)
            if rows[level]
        }
    return counts


def _counted_variables(design: Design) -> list[Variable]:
    """Return the categorical variables that are terms by themselves, if the outcome has two categories."""
    if not design.binary:
        return []
    return [effect[0] for effect in design.formula.effects if len(effect) == 1 and effect[0].column.categories]
