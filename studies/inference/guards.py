"""The groups of people that a regression's terms could single out, and the refusals if one is too small."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from dataclasses import replace
from itertools import combinations, product

import numpy as np
import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.studies.design import Array, Design
from murmur.studies.disclosure.analysis import Census
from murmur.studies.disclosure.cells import Counts, SiteData, is_dominated
from murmur.studies.formulas.expressions import Variable

# N = rows, K = numbers

OCTAVES = 64  # of distances from a site's median, on each side of 1
Groups = dict[str, dict[str, Array]]  # (N,) masks by variable or interaction, and by category


def cells(design: Design, data: SiteData, rows: Array) -> dict[Hashable, list[Array]]:
    """For `Analysis.cells`. rows: the complete ones."""
    formula = design.formula
    masks = dict[Hashable, list[Array]]()
    for one in _described(design):
        values = replace(data, columns={one.name: one.values(data.columns)})
        masks["values", one.name] = [*_categories([one], data, rows).values()] or [values.unusual(one.name, rows)]
        if knots := formula.knots.get(one.name):
            interval = np.searchsorted(knots, values.columns[one.name])
            masks["knots", one.name] = [rows & (interval == at) for at in range(len(knots) + 1)]
    masks["events"] = [rows & outcome for outcome in _outcomes(design, data)]
    groups = _groups(design, data, rows)
    masks |= {("categories", name): [*group.values()] for name, group in groups.items()}
    outcome = replace(data, columns={"": design.outcome.of(data.columns, len(rows))})
    masks |= {("apart", name): data.differing([*groups[name].values()], outcome.columns[""]) for name in groups}
    if not design.family.binary and not design.family.timed:  # an estimate gives a category's sum of the outcome
        masks |= {("varied", name): [outcome.unusual("", one) for one in groups[name].values()] for name in groups}
    for (first, some), (second, others) in combinations(groups.items(), 2):
        pairs = [*product(some.values(), others.values())]
        differing = [one ^ other for one, other in pairs]  # two terms that agree on all but one person describe them
        masks["pair", first, second] = differing + [rows & ~cell for cell in differing]
        masks["both", first, second] = [one & other for one, other in pairs]
    informative = rows & all(
        cell.any() for cell in masks["events"][: 2 if design.family.binary and not design.family.timed else 1]
    )
    inputs = design.inputs(data.columns, len(rows))[rows]
    masks["varying"] = [informative, *(informative & (column != column[:1]).any() for column in inputs.T[1:])]
    return masks


def check_cells(design: Design, census: Census) -> dict[str, list[str]]:
    """Raise OperatorError for a small group. Returns the categories without rows, where two or more others remain."""
    unused = dict[str, list[str]]()
    formula = design.formula
    for one in _described(design):
        counts = census.cells["values", one.name]
        remedy = _remedy(one.name)
        if one.derived and one not in design.variables:  # a condition inside a number, or the bend of pmin or abs
            counts.require(f"one side of {one.name}", "move that limit, or filter out the rows beyond it")
        for at, category in enumerate(categories := one.column.categories):
            counts[at].require(f"{one.name}: {category}", remedy)
        empty = [category for at, category in enumerate(categories) if not counts.people[at]]
        if empty and len(categories) - len(empty) >= 2:
            unused[one.name] = empty
        auxiliary = one not in (*formula.variables, formula.outcome)  # a time, an offset or a weight may be constant
        if not categories and (counts.small() | ((counts.people == 0) & (not auxiliary))).all():
            raise counts.refusal(f"{one.name} is nearly constant. The group with other values", "use another column")
    census.cells["events"].require("the outcome", "use a more common one")
    if not census.cells["events"].people.all() and not design.family.timed:
        raise OperatorError("the outcome is the same in all rows, so there is no estimate: use another one")
    for key, counts in census.cells.items():
        match key:
            case ("categories", name):
                counts.require(f"a category of {name}", _remedy(str(name)))
            case ("varied", name):
                group = f"the outcome is nearly constant in a category of {name}. The group with other values"
                counts.require(group, _remedy(str(name)), 1)
            case ("apart", name):
                group = f"nearly everyone has the same outcome in two categories of {name}. The group of the others"
                counts.require(group, f"leave out {name}", 1)
            case ("knots", name):
                counts.require(f"an interval between or beyond the knots of {name}", "move the knots", 1)
            case ("pair", first, second):
                counts.require(f"the difference between {first} and {second}", "leave out one of them", 1)
            case _:
                pass
    return unused


def has_small_table(census: Census) -> bool:
    """Whether the information matrix has a sum over too few people, so that sites must not receive it."""
    return any(c.small(1).any() for key, c in census.cells.items() if isinstance(key, tuple) and key[:1] == ("both",))


def crossed(design: Design, data: SiteData, rows: Array) -> list[tuple[str, str, Array]]:
    """Each category by outcome, which an estimate and its error reveal. It is counted if no category is small."""
    outcomes = _outcomes(design, data)[: 1 if design.family.timed else None]
    groups = _groups(design, data, rows)
    return [(name, code, cell & one) for name in groups for code, cell in groups[name].items() for one in outcomes]


def check_crossed(design: Design, blank: SiteData, counts: Counts) -> None:
    """Raise OperatorError if a category has few people with an outcome, or none, which has no finite estimate."""
    names = [(name, code) for name, code, _ in crossed(design, blank, blank.known())]
    for at, (name, _) in enumerate(names):
        counts[at].require(f"an outcome in a category of {name}", _remedy(name), 1)
    estimated = {term.column for term in design.terms if term.categorical and not design.family.timed}
    for at, (name, code) in enumerate(names):
        others = counts.people[[other == (name, code) for other in names]].any() or not design.binary
        if name in estimated and not counts.people[at] and others and code not in design.unused.get(name, ()):
            raise OperatorError(
                f"{name}: {code} determines the outcome, so there is no estimate: leave it out, or merge categories"
            )


def distances(design: Design, data: SiteData, rows: Array) -> Tensor:
    """(K, 2 * OCTAVES): for each number, the people by the logarithm of their distance from the median."""
    shares = data.shares(rows)
    counts = list[Array]([np.zeros((0, 2 * OCTAVES))])
    for _, values in _numbers(design, data):
        known = np.isfinite(own := values[rows])
        distance = np.abs(own[known] - (np.median(own[known]) if known.any() else 0))
        octave = np.log2(np.clip(distance, 2.0**-OCTAVES, 2.0 ** (OCTAVES - 1))).round().astype(int) + OCTAVES
        counts.append(np.bincount(octave, shares[known], 2 * OCTAVES)[None])
    return torch.from_numpy(np.concatenate(counts))


def check_distances(design: Design, blank: SiteData, total: Tensor, limit: int) -> None:
    """Raise OperatorError if a few people dominate a number, such as an extreme cost or 1 / (age - 96.9)."""
    for (name, _), people in zip(_numbers(design, blank), total[:, 1:].flip(1), strict=True):
        if is_dominated(people, limit):
            raise OperatorError(
                f"nearly all variation of {name} is that of fewer than {limit} people: use its logarithm or cut(), "
                "or filter out its extreme values"
            )


def _remedy(name: str) -> str:
    return f"leave out {name}, filter out the small category, or merge categories in the dictionary"


def _described(design: Design) -> list[Variable]:
    """The variables whose groups must be large enough. Only the order of times matters."""
    timing = (design.formula.time, design.formula.entry)
    conditions = [inner for one in design.variables for inner in one.inner if inner.column.categories]
    return [*dict.fromkeys((*(one for one in design.variables if one not in timing), *conditions))]


def _outcomes(design: Design, data: SiteData) -> list[Array]:
    """The rows with an event, and for two categories those without."""
    events = design.outcome.of(data.columns, len(data.people)) > 0
    return [] if design.family.gaussian else [events, ~events] if design.binary else [events]


def _groups(design: Design, data: SiteData, rows: Array) -> Groups:
    formula = design.formula
    alone = [[inner] for one in formula.variables for inner in (one, *one.inner) if inner.column.categories]
    together = [[one for one in effect if one.column.categories] for effect in formula.effects]
    return {":".join(one.name for one in some): _categories(some, data, rows) for some in alone + together if some}


def _categories(variables: list[Variable], data: SiteData, rows: Array) -> dict[str, Array]:
    values = [one.values(data.columns) for one in variables]
    return {
        ", ".join(code for _, code in chosen): np.logical_and.reduce(
            [rows, *(own == level for own, (level, _) in zip(values, chosen, strict=True))]
        )
        for chosen in product(*(enumerate(one.column.categories) for one in variables))
    }


def _numbers(design: Design, data: SiteData) -> Iterator[tuple[str, Array]]:
    timing = (design.formula.time, design.formula.entry)
    steps = dict.fromkeys(inner for one in design.variables if one not in timing for inner in (one, *one.inner))
    used = (one for one in steps if one.derived or one in design.variables)  # log(cost) can be used if cost can't
    yield from ((one.name, one.values(data.columns)) for one in used if not one.column.categories)
    for term in design.terms:
        if not term.categorical and (len(term.factors) > 1 or any(one.piece for one in term.factors)):
            yield term.name, term.of(data.columns, len(data.people))
