"""Which terms of a regression have an estimate, from the first sum, in which all weights are 0."""

from __future__ import annotations

import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.tables.study import Study

from .design import Design
from .likelihood import Likelihood

# P = terms

DISTINCT = 1e-9  # share of a term's sum of squares that other terms must leave, for results that are exact to 1e-6
ROUNDING = 1e-11  # bound on the rounding error of a sum of squares, per row


def unused_categories(design: Design, study: Study, information: Tensor) -> dict[str, list[str]]:
    """The categories that no usable row has, in the columns that have two or more others."""
    unused: dict[str, list[str]] = {}
    for name, contrasts in _categories(design, study).items():
        codes = [code for code, c in contrasts.items() if _variation(information, c) <= ROUNDING * information[0, 0]]
        if codes and len(contrasts) - len(codes) >= 2:
            unused[name] = codes
    return unused


def spread(information: Tensor) -> Tensor:
    """(P,): the root of each term's sum of squares around its mean."""
    return torch.stack([_variation(information, unit) for unit in torch.eye(len(information)).double()]).sqrt()


def check_terms(design: Design, study: Study, first: Likelihood) -> None:
    """Raise OperatorError if a term is constant, follows from others or determines the outcome."""
    information, variation = first.information, spread(first.information).square()
    for at, term in enumerate(design.terms[1:], 1):
        own, others = information[at, at], information[:at, at]
        if variation[at] <= DISTINCT * own.clamp(min=1):
            if term.category:
                within = " of each site" if design.family.timed else ""
                raise OperatorError(f"{term.name} is in all rows{within} or in none: leave out {term.column}")
            raise OperatorError(
                f"{term.name} is constant, or its values fill too little of its range: leave it out, or narrow the "
                "range in the study"
            )
        if own - others @ torch.linalg.solve(information[:at, :at], others) <= DISTINCT * own:
            raise OperatorError(f"{term.name} follows from the terms before it: leave it out")
    if design.family.at_zero:
        _check_events(design, study, first, *design.family.at_zero)


def _check_events(design: Design, study: Study, first: Likelihood, mean: float, variance: float) -> None:
    """A category without events, or with only events, has an infinite coefficient."""
    rows_P = first.information[0] / variance
    counts_P2 = torch.stack([rows_P, first.score + rows_P * mean], 1)  # rows and events
    groups = {"the outcome is the same in all rows": counts_P2[0]}
    for name, contrasts in _categories(design, study).items():
        groups |= {f"{name}: {code} determines the outcome": c @ counts_P2 for code, c in contrasts.items()}
    for cause, (rows, events) in groups.items():
        if events < 1e-6 or (design.family.binary and rows - events < 1e-6):
            raise OperatorError(f"{cause}, so there is no estimate: leave it out, or merge categories")


def _categories(design: Design, study: Study) -> dict[str, dict[str, Tensor]]:
    """For each category of each column, the (P,) combination of terms that is 1 in its rows; the reference last."""
    units, categories = torch.eye(len(design.terms)).double(), dict[str, dict[str, Tensor]]()
    for name, reference in design.references(study).items():
        own = {term.category: units[at] for at, term in enumerate(design.terms) if term.column == name}
        categories[name] = own | {reference: units[0] - sum(own.values())}
    return categories


def _variation(information: Tensor, contrast: Tensor) -> Tensor:
    """The sum of squares of a combination of terms around its mean."""
    return (contrast @ information @ contrast - (information[0] @ contrast) ** 2 / information[0, 0]).clamp(min=0)
