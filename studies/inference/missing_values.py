"""A regression's counts of missing values, and which of them are published."""

from collections.abc import Hashable

import numpy as np
from torch import Tensor

from murmur.studies.design import Array, Design
from murmur.studies.disclosure.analysis import Census
from murmur.studies.disclosure.cells import Counts, SiteData

# N = rows

SUPPRESSED = -1  # instead of a count
MANY_MISSING = 0.5  # of the number of complete rows


def cells(design: Design, data: SiteData, selected_rows: Array, complete_rows: Array) -> dict[Hashable, list[Array]]:
    """Return the cells "missing" and "missing/rest".

    "missing" has the selected rows that lack each column, then those in which each derived variable is not defined.
    "missing/rest" has what a reader gets by subtracting one of these counts, or all, from the rows that were not used.
    """
    has_values = [~np.isnan(variable.values(data.columns)) for variable in design.variables]
    incomplete_rows = selected_rows & ~np.logical_and.reduce(has_values)
    missing = [incomplete_rows & ~data.known(name) for name in design.columns]
    for variable, has_value in zip(design.variables, has_values, strict=True):
        if variable.derived:
            missing.append(incomplete_rows & data.known(*variable.columns) & ~has_value)

    unused_rows = selected_rows & ~complete_rows  # with those that padding leaves out
    not_counted_once = unused_rows & (np.sum(missing, axis=0) != 1)
    rests = [unused_rows & ~rows for rows in missing]
    return {"missing": missing, "missing/rest": [*rests, not_counted_once]}


def hint(design: Design, census: Census, complete: Counts) -> str:
    """Return a sentence for a refusal that names the columns whose missing values remove many rows, if any."""
    missing = census.cells["missing"]
    removes_many = (missing.rows > MANY_MISSING * complete.rows) & ~missing.small()
    columns = [name for name, is_named in zip(design.columns, removes_many, strict=False) if is_named]
    return f"Missing values of {', '.join(columns)} remove many rows, which may be the cause" if columns else ""


def published_counts(census: Census, *, has_flow_chart: bool, unused_rows: int | None) -> Tensor:
    """Return the counts of the cells "missing", with `SUPPRESSED` for those that are small or would reveal a small one.

    Args:
        census: The counts of all sites.
        has_flow_chart: Whether the result has a filter, and so says how many of the selected rows were not used.
        unused_rows: That number, or None if it is suppressed.
    """
    missing = census.cells["missing"]
    suppressed = missing.small()
    if has_flow_chart and (unused_rows is None or suppressed.any() or census.cells["missing/rest"].small().any()):
        suppressed = missing.rows > 0
    return missing.rows.masked_fill(suppressed, SUPPRESSED)
