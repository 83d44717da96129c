"""The groups of people that a regression's terms could single out, and the causes for a refusal if one is too small.

Each function that a site runs is followed by the server's check of its sum: `cells` and `causes` while the sites count,
`distances` and `dominated_numbers` in the regression's first sum. These are the keys of `cells`:

    "values", variable      each category; for a number, the rows without the site's most common value
    "knots", variable       each interval of a spline
    "events"                the rows with an event, and for a binary outcome those without
    "categories", name      each category of a variable or interaction among the terms
    "crossed", name         each of these by outcome, whose counts an estimate and its standard error reveal
    "censored", name        in a Cox regression, each of these without the event
    "apart", name           the people whose rows or outcomes differ between two of these categories
    "varied", name          in each category, the rows without the site's most common value of a numeric outcome
    "pair", first, second   for two categories of different variables, the rows in exactly one, and the other rows
    "both", first, second   the rows in both of these categories
"""

from collections.abc import Collection, Hashable, Iterator
from dataclasses import replace
from itertools import combinations, product

import numpy as np
import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.studies.design import Array, Design
from murmur.studies.disclosure.analysis import Census
from murmur.studies.disclosure.causes import Cause
from murmur.studies.disclosure.cells import ONE_SITE, Counts, SiteData, is_dominated
from murmur.studies.disclosure.levels import Levels
from murmur.studies.formulas.expressions import Variable

# N = rows, K = numbers, C = categories

OCTAVES = 64  # of distances from a site's median, on each side of 1
OUTCOME = "the outcome"  # the subject of its causes
Groups = dict[str, dict[str, Array]]  # (N,) masks by variable or interaction, and by category
Cells = dict[Hashable, list[Array]]  # (N,) masks by the keys above


def cells(design: Design, data: SiteData, complete_rows: Array, crossed: Collection[str]) -> Cells:
    """Return the groups of complete rows that the estimates could single out, by the keys in the module's docstring.

    Args:
        design: The regression's design.
        data: The site's table.
        complete_rows: The mask of the rows that the regression uses.
        crossed: The variables and interactions to count by outcome. They are those without a small category, so that
            the server never learns the outcomes of a few people.
    """
    masks = _variable_cells(design, data, complete_rows)
    masks["events"] = [complete_rows & outcome for outcome in outcome_masks(design, data)]

    groups = category_groups(design, data, complete_rows)
    masks |= _category_cells(design, data, groups)
    masks |= _pair_cells(groups, complete_rows)

    outcomes = revealed_outcomes(design, data)
    for name in filter(crossed.__contains__, groups):
        masks["crossed", name] = [rows & outcome for rows in groups[name].values() for outcome in outcomes]
        if design.family.is_time_to_event:
            masks["censored", name] = [rows & ~outcomes[0] for rows in groups[name].values()]
    return masks


def causes(design: Design, census: Census) -> Iterator[Cause]:
    """Yield a cause for each of the groups of `cells` that is small, except those of `outcome_cause`."""
    for variable in _guarded_variables(design):
        yield from _causes_of_variable(design, variable, census.cells["values", variable.name])
    for key, counts in census.cells.items():
        yield from _causes_of_terms(key, counts)


def outcome_cause(design: Design, census: Census) -> Cause | None:
    """Return the cause if few people have one of the outcomes, or nobody."""
    outcomes = census.cells["events"]
    # In a Cox regression, all rows may have an event.
    needed_outcomes = outcomes[:1] if design.family.is_time_to_event else outcomes
    if not needed_outcomes.people.all():
        return Cause((OUTCOME,), "the outcome is the same in all rows, so there is no estimate: use another one")
    return next(outcomes.cause_if_small(OUTCOME, "among the complete rows, one outcome", "use a more common one"), None)


def unused_categories(design: Design, census: Census, merged: Collection[str]) -> dict[str, list[str]]:
    """Return the categories without rows, by variable, where two others remain or some were merged. They get no term.

    Raises:
        OperatorError: R would take another category as the reference.
    """
    unused: dict[str, list[str]] = {}
    for variable in _guarded_variables(design):
        categories = variable.column.categories
        people = census.cells["values", variable.name].people
        empty = [category for index, category in enumerate(categories) if not people[index]]
        if not empty:
            continue

        if variable.reference_is_position and categories.index(empty[0]) <= categories.index(variable.reference):
            raise OperatorError(
                f"R reads the reference of {variable.name} as a position among the levels that have rows, and "
                f'{empty[0]} has none: name the level in quotes, as in ref = "{variable.reference}"'
            )
        if len(categories) - len(empty) >= 2 or variable.name in merged:
            unused[variable.name] = empty
    return unused


def levels_by_outcome(design: Design, census: Census, name: str) -> Levels:
    """Return a variable's levels, which are rare if few people have one outcome there, or if it `lacks_outcome`.

    A Cox regression doesn't show the censored people. They only decide which levels are common, as in a table.
    """
    levels = Levels.of(census.cells["categories", name])
    is_rare = lacks_outcome(design, census, name)
    is_common = levels.has_people.clone()
    for kind in ("crossed", "varied", "censored"):
        if counts := census.cells.get((kind, name)):
            by_level = Levels.of(replace(counts, total=counts.total.unflatten(0, (len(is_rare), -1))))
            is_rare |= by_level.is_rare & (kind != "censored")
            is_common &= by_level.is_common
    return Levels(levels.has_people, is_rare, is_common)


def lacks_outcome(design: Design, census: Census, name: str) -> Tensor:
    """Return the (C,) mask of a variable's categories that have no finite estimate, because an outcome never occurs."""
    has_people = census.cells["categories", name].people > 0
    has_own_terms = any(term.column == name and term.categorical for term in design.terms)
    if not has_own_terms or ("crossed", name) not in census.cells:
        return torch.zeros_like(has_people)
    people_by_outcome = census.cells["crossed", name].people.reshape(len(has_people), -1)
    is_lacking = has_people & (people_by_outcome == 0).any(1)
    # A risk difference is finite, and only lacks a standard error if both of its levels are like that.
    return is_lacking & (is_lacking.sum() > 1) if design.has_risk_differences else is_lacking


def separations(design: Design, blank: SiteData, census: Census) -> Iterator[Cause]:
    """Yield a cause for each category that `lacks_outcome`. `blank` is a table without rows."""
    for name, categories in category_groups(design, blank, blank.known()).items():
        for category, is_lacking in zip(categories, lacks_outcome(design, census, name), strict=True):
            if is_lacking:
                text = f"{name}: {category} determines the outcome, so there is no estimate: leave out {name}"
                yield Cause((name,), text)


def has_small_table(census: Census) -> bool:
    """Return whether the information matrix has a sum over too few people, so that sites must not receive it."""
    for key, counts in census.cells.items():
        is_cross_table = isinstance(key, tuple) and key[:1] == ("both",)
        if is_cross_table and counts.small(ONE_SITE).any():
            return True
    return False


def revealed_outcomes(design: Design, data: SiteData) -> list[Array]:
    """Return the rows with each outcome whose count in a group the estimates reveal: in a Cox model, only events."""
    outcomes = outcome_masks(design, data)
    return outcomes[:1] if design.family.is_time_to_event else outcomes


def strata_of(design: Design, data: SiteData, rows: Array) -> list[Array]:
    """Return these rows by stratum, or as one. In a Cox regression, strata without events are left out."""
    stratum_N = design.strata(data.columns, len(rows))
    informative_rows = rows & outcome_masks(design, data)[0] if design.family.is_time_to_event else rows
    return [rows & (stratum_N == stratum) for stratum in np.unique(stratum_N[informative_rows])]


def distances(design: Design, data: SiteData, complete_rows: Array) -> Tensor:
    """Count a site's people by their distance from the site's median, for each number in the regression.

    Returns:
        (K, 2 * OCTAVES): entry j of a number has the people whose distance is about 2 ** (j - OCTAVES).
    """
    shares = data.shares(complete_rows)
    histograms: list[Array] = [np.zeros((0, 2 * OCTAVES))]  # gives the shape if there is no number
    for _, column in _guarded_numbers(design, data):
        values = column[complete_rows]
        finite = np.isfinite(values)
        median = np.median(values[finite]) if finite.any() else 0
        distance = np.clip(np.abs(values[finite] - median), 2.0**-OCTAVES, 2.0 ** (OCTAVES - 1))
        octave = np.log2(distance).round().astype(int) + OCTAVES
        histograms.append(np.bincount(octave, shares[finite], 2 * OCTAVES)[None])
    return torch.from_numpy(np.concatenate(histograms))


def dominated_numbers(design: Design, blank: SiteData, total: Tensor, limit: int) -> Iterator[Cause]:
    """Yield a cause for each number that a few people dominate, such as an extreme cost or 1 / (age - 96.9).

    Args:
        design: The regression's design.
        blank: A table without rows, which gives the names of the numbers.
        total: The sum of `distances` over all sites.
        limit: The minimum cell size.
    """
    farthest_first = total[:, 1:].flip(1)  # without the people at the median itself
    for (name, _), people in zip(_guarded_numbers(design, blank), farthest_first, strict=True):
        if is_dominated(people, limit):
            text = f"nearly all variation of {name} is that of fewer than {limit} people: use its logarithm or cut()"
            yield Cause((name,), text)


def _variable_cells(design: Design, data: SiteData, complete_rows: Array) -> Cells:
    """Return the cells "values" and "knots" of each guarded variable."""
    masks: Cells = {}
    for variable in _guarded_variables(design):
        name = variable.name
        values = variable.values(data.columns)
        if variable.column.categories:
            masks["values", name] = [*_category_masks([variable], data, complete_rows).values()]
        else:
            masks["values", name] = [replace(data, columns={name: values}).unusual(name, complete_rows)]

        if spline := design.formula.splines.get(name):
            interval = np.searchsorted(spline.knots, values)
            masks["knots", name] = [complete_rows & (interval == index) for index in range(len(spline.knots) + 1)]
    return masks


def _category_cells(design: Design, data: SiteData, groups: Groups) -> Cells:
    """Return the cells "categories", "apart" and "varied" of each categorical variable or interaction."""
    outcome = design.outcome.scaled_values(data.columns, len(data.people))
    outcome_data = replace(data, columns={"outcome": outcome})

    masks: Cells = {}
    for name, categories in groups.items():
        masks["categories", name] = [*categories.values()]
    for name, categories in groups.items():
        masks["apart", name] = data.differing([*categories.values()], outcome)
    if not design.family.binary and not design.family.is_time_to_event:
        # An estimate gives a category's sum of the outcome.
        for name, categories in groups.items():
            masks["varied", name] = [outcome_data.unusual("outcome", rows) for rows in categories.values()]
    return masks


def _pair_cells(groups: Groups, complete_rows: Array) -> Cells:
    """Return the cells "pair" and "both". Two terms that agree on all but one person would describe that person."""
    masks: Cells = {}
    for first, second in combinations(groups, 2):
        category_pairs = [*product(groups[first].values(), groups[second].values())]
        disagreeing = [first_rows ^ second_rows for first_rows, second_rows in category_pairs]
        agreeing = [complete_rows & ~rows for rows in disagreeing]
        masks["pair", first, second] = disagreeing + agreeing
        masks["both", first, second] = [first_rows & second_rows for first_rows, second_rows in category_pairs]
    return masks


def _causes_of_variable(design: Design, variable: Variable, counts: Counts) -> Iterator[Cause]:
    """Yield a cause if a variable has a small category, or is a number that hardly varies within sites.

    `counts` has a cell for each category. For a number, its one cell has the rows without their site's most common
    value.
    """
    name = variable.name
    if variable.derived and variable not in design.variables:  # a condition inside a number, or the bend of pmin or abs
        yield from counts.cause_if_small(name, f"one side of {name}", "move that limit")

    if categories := variable.column.categories:
        small = [category for category, is_small in zip(categories, counts.small(), strict=True) if is_small]
        if small:
            each = "each of " if len(small) > 1 else ""
            yield counts.cause(name, f"among the complete rows, {each}{name}: {', '.join(small)}", f"leave out {name}")
        return

    # A time, an offset or a weight may be exactly constant.
    must_vary = variable in (*design.formula.variables, design.formula.outcome)
    if must_vary and not counts.people.any():
        cause = f"{name} is constant within each site, so its estimate could describe a single site"
        yield Cause((name,), f"{cause}: leave it out, or form groups of sites with cut()")
    group = f"{name} is nearly constant within sites. The group with other values"
    yield from counts.cause_if_small(name, group, "use another column")


def _causes_of_terms(key: Hashable, counts: Counts) -> Iterator[Cause]:
    """Yield a cause if the cells with this key belong to a term or a pair of terms, and one of them is small.

    A cell is small if it is not empty, but has too few people or is at only one site. `ONE_SITE` allows the latter.
    """
    match key:
        case ("categories", str(name)):
            yield from counts.cause_if_small(
                name, f"among the complete rows, a category of {name}", f"leave out {name}"
            )
        case ("crossed", str(name)):
            group = f"among the complete rows, an outcome in a category of {name}"
            yield from counts.cause_if_small(name, group, f"leave out {name}")
        case ("varied", str(name)):
            group = f"in a category of {name}, the group whose outcome is not their site's most common one"
            yield from counts.cause_if_small(name, group, f"leave out {name}")
        case ("apart", str(name)):
            group = f"nearly everyone has the same outcome in two categories of {name}. The group of the others"
            yield from counts.cause_if_small(name, group, f"leave out {name}")
        case ("knots", str(name)):
            group = f"an interval between or beyond the knots of {name}"
            yield from counts.cause_if_small(name, group, "move the knots", ONE_SITE)
        case ("pair", str(first), str(second)) if counts.small().any():
            cause = counts.cause(first, f"the difference between {first} and {second}", "leave out one of them")
            yield cause._replace(subjects=(first, second))
        case _:
            pass


def _variables_in_sums(design: Design) -> list[Variable]:
    """Return the variables except a Cox regression's times and strata, which only decide who is compared."""
    of_risk_sets = (design.formula.time, design.formula.entry, *design.formula.strata)
    return [variable for variable in design.variables if variable not in of_risk_sets]


def _guarded_variables(design: Design) -> list[Variable]:
    """Return the variables whose groups must be large enough, including the conditions inside derived variables."""
    conditions = [inner for variable in design.variables for inner in variable.inner if inner.column.categories]
    return [*dict.fromkeys([*_variables_in_sums(design), *conditions])]


def _guarded_numbers(design: Design, data: SiteData) -> Iterator[tuple[str, Array]]:
    """Yield the name and the (N,) values of each number that a few people must not dominate.

    These are the numeric variables, the derived numbers inside them, and the terms that are products or spline pieces.
    A column that only occurs inside a derived variable is not checked, so log(cost) can be used if cost can't.
    """
    candidates: list[Variable] = []
    for variable in _variables_in_sums(design):
        candidates += [variable, *variable.inner]

    for variable in dict.fromkeys(candidates):
        is_used = variable.derived or variable in design.variables
        if is_used and not variable.column.categories:
            yield variable.name, variable.values(data.columns)

    for term in design.terms:
        is_product_or_piece = len(term.factors) > 1 or any(factor.is_curved for factor in term.factors)
        if is_product_or_piece and not term.categorical:
            yield term.name, term.scaled_values(data.columns, len(data.people))


def outcome_masks(design: Design, data: SiteData) -> list[Array]:
    """Return the rows with an event, and for a binary outcome also those without. A measurement has neither."""
    events = design.outcome.scaled_values(data.columns, len(data.people)) > 0
    if design.family.gaussian and not design.binary:
        return []
    return [events, ~events] if design.binary else [events]


def category_groups(design: Design, data: SiteData, complete_rows: Array) -> Groups:
    """Return the rows in each category of each categorical variable, inner condition and interaction in the terms."""
    variable_sets: list[list[Variable]] = []
    for variable in design.formula.variables:
        variable_sets += [[part] for part in (variable, *variable.inner) if part.column.categories]
    for effect in design.formula.effects:
        if categorical := [variable for variable in effect if variable.column.categories]:
            variable_sets.append(categorical)

    groups: Groups = {}
    for variables in variable_sets:
        name = ":".join(variable.name for variable in variables)
        groups[name] = _category_masks(variables, data, complete_rows)
    return groups


def _category_masks(variables: list[Variable], data: SiteData, complete_rows: Array) -> dict[str, Array]:
    """Return the rows with each combination of these variables' categories, by a name such as "yes, II"."""
    columns = [variable.values(data.columns) for variable in variables]
    levels = [enumerate(variable.column.categories) for variable in variables]

    masks: dict[str, Array] = {}
    for combination in product(*levels):
        name = ", ".join(category for _, category in combination)
        matches = [column == level for column, (level, _) in zip(columns, combination, strict=True)]
        masks[name] = np.logical_and.reduce([complete_rows, *matches])
    return masks
