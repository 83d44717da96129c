"""Which terms of a regression can be estimated, judged from the first sum, in which all coefficients are 0."""

import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError

from .design import Design, Term

# P = terms

DISTINCT = 1e-9  # share of a term's sum of squares that other terms must leave, for results that are exact to 1e-6


def spread(information: Tensor) -> Tensor:
    """Return the (P,) root of each term's weighted sum of squares around its mean.

    The information matrix is X'WX with the intercept first, so its first row has the terms' weighted sums.
    """
    centred_squares = information.diagonal() - information[0].square() / information[0, 0]
    return centred_squares.clamp(min=0).sqrt()


def check_terms(design: Design, information: Tensor, *, site_intercepts: bool) -> None:
    """Raise OperatorError for the first term that is constant, or is a linear combination of the terms before it.

    Args:
        design: The design, whose terms are in the order of the matrix.
        information: The (P, P) information matrix X'WX of all sites, with the intercept first.
        site_intercepts: Whether each site has its own intercept or baseline hazard, so that the matrix only has the
            variation within sites. This only changes the messages.
    """
    if design.formula.has_intercept:
        first_estimated = 0
        variation = spread(information).square()
    else:
        first_estimated = 1
        variation = information.diagonal()  # without an intercept, only a term that is always 0 has no estimate

    for index, term in enumerate(design.terms[1:], 1):
        squares = information[index, index]
        # A term that is not centred can have small values although it varies, so its floor is lower.
        floor = 1 if term.categorical or term.centre else 1e-2
        if variation[index] <= DISTINCT * squares.clamp(min=floor):
            group = "stratum" if design.formula.strata else "site"
            raise _constant_term_error(term, group if site_intercepts else "")

        # The sum of squares that remains after a regression of this term on the earlier ones.
        earlier = slice(first_estimated, index)
        products = information[earlier, index]
        residual_squares = squares - products @ torch.linalg.solve(information[earlier, earlier], products)
        if residual_squares <= DISTINCT * squares:
            remedy = "leave it out"
            if term.categorical and len(term.factors) > 1:
                remedy += ", or write the interaction as a * b"
            elif any(factor.variable.derived and not factor.category for factor in term.factors):
                remedy += ", or subtract a typical value before you take powers"
            raise OperatorError(f"{term.name} follows from the terms before it: {remedy}")


def _constant_term_error(term: Term, within: str) -> OperatorError:
    if term.categorical:
        where = f" of each {within}" if within else ""
        return OperatorError(f"{term.name} is in all rows{where} or in none: leave out {term.column}")

    where = f" at each {within}" if within else ""
    return OperatorError(
        f"{term.name} is constant{where}, or its values fill too little of its range: "
        "leave it out, or narrow the range in the study"
    )
