"""The groups that a product or another function of several variables singles out, together with their own terms.

With `a * b` and two numbers that are 0 or 1, the intercept describes the people with neither, although no term does.
With `dose * sex`, the term `dose` is the slope among those of the reference level. These are the keys of `cells`:

    "corners", name             the rows on one side of each variable, by outcome
    "compared corners", name    the same rows, of all outcomes

The sides of a categorical variable are its categories. Those of a number are the rows above its lowest value and the
rows below its highest: its two groups if it has two values, and otherwise nearly all rows.
"""

from collections.abc import Iterator

from murmur.protocol.studies import MIN_SITES
from murmur.studies.design import Array, Design
from murmur.studies.disclosure.analysis import Census
from murmur.studies.disclosure.causes import Cause
from murmur.studies.disclosure.cells import SiteData
from murmur.studies.formulas.expressions import Variable

from .guards import Cells, strata_of
from .term_values import by_outcome, off_the_ends


def cells(design: Design, data: SiteData, complete_rows: Array) -> Cells:
    """Return a site's groups of complete rows, by the keys in the module's docstring."""
    strata = strata_of(design, data, complete_rows)

    masks: Cells = {}
    for name, variables in _combined_variables(design):
        corners = [complete_rows]
        # Categories come first, so that a number's sides are those within each category.
        for variable in sorted(variables, key=lambda variable: not variable.column.categories):
            corners = [side for rows in corners for side in _sides(variable, data, rows, strata)]

        for rows in corners:
            masks.setdefault(("corners", name), []).extend(by_outcome(design, data, rows))
        if not all(variable.column.categories for variable in variables):
            masks.setdefault(("compared corners", name), []).extend(corners)
    return masks


def causes(census: Census, *, within_sites: bool) -> Iterator[Cause]:
    """Yield a cause if a corner is small, or if a model that compares within sites has it at too few of them."""
    for key, counts in census.cells.items():
        match key:
            case ("corners", str(name)):
                group = f"in {name}, one outcome at some values of its parts"
                yield from counts.cause_if_small(name, group, f"leave out {name}")
            case ("compared corners", str(name)) if within_sites and counts.small(MIN_SITES).any():
                yield Cause(
                    (name,),
                    f"a part of {name} varies within fewer than {MIN_SITES} sites at some values of the others, so "
                    f"an estimate would be that of these sites alone: leave out {name}",
                )
            case _:
                pass


def _combined_variables(design: Design) -> Iterator[tuple[str, list[Variable]]]:
    """Yield the name of each interaction or derived variable, with each set of variables whose corners it may show."""
    for effect in design.formula.effects:
        has_number = not all(variable.column.categories for variable in effect)
        if len(effect) > 1 and has_number:  # `guards.cells` has the interactions of categories
            yield ":".join(variable.name for variable in effect), [*effect]

    for derived in design.formula.variables:
        parts = [variable for variable in design.formula.variables if {*variable.columns} < {*derived.columns}]
        for part in parts:
            yield derived.name, [derived, part]

        # Like `a + b + I(a & b)`, such a model has an estimate for each of the four corners.
        if len(derived.columns) == 2 and len(parts) == 2 and all(len(part.column.categories) <= 2 for part in parts):
            yield derived.name, parts


def _sides(variable: Variable, data: SiteData, rows: Array, strata: list[Array]) -> list[Array]:
    values = variable.values(data.columns)
    if variable.column.categories:
        return [rows & (values == level) for level in range(len(variable.column.categories))]
    return [*off_the_ends(values, [rows & stratum for stratum in strata])]
