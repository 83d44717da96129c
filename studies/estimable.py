"""Which terms of a regression have an estimate, from the first sum, in which all weights are 0."""

from __future__ import annotations

import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError

from .design import Design

# P = terms

DISTINCT = 1e-9  # share of a term's sum of squares that other terms must leave, for results that are exact to 1e-6


def spread(information: Tensor) -> Tensor:
    """(P,): the root of each term's sum of squares around its mean."""
    return (information.diagonal() - information[0].square() / information[0, 0]).clamp(min=0).sqrt()


def check_terms(design: Design, information: Tensor, *, within: bool) -> None:
    """Raise OperatorError if a term is constant or follows from others. within: sites have their own baselines."""
    first = 0 if design.formula.constant else 1
    variation = information.diagonal() if first else spread(information).square()
    for at, term in enumerate(design.terms[1:], 1):
        own = information[at, at]
        others = information[first:at, at]
        if variation[at] <= DISTINCT * own.clamp(min=1 if term.categorical or term.centre else 1e-2):
            where = " of each site" if within else ""
            if term.categorical:
                raise OperatorError(f"{term.name} is in all rows{where} or in none: leave out {term.column}")
            raise OperatorError(
                f"{term.name} is constant{where and ' at each site'}, or its values fill too little of its range: "
                "leave it out, or narrow the range in the study"
            )
        if own - others @ torch.linalg.solve(information[first:at, first:at], others) <= DISTINCT * own:
            crossed = ", or write the interaction as a * b" * (term.categorical and len(term.factors) > 1)
            raise OperatorError(f"{term.name} follows from the terms before it: leave it out{crossed}")
