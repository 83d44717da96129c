"""Terms that follow from other terms for all but a few people, such as a total score with one typing error.

Such a model fits these people exactly, so its estimates give their outcomes away. Checking terms alone or in pairs does
not find that. So the server regresses each term on the others, and rounds the coefficients to whole numbers, as in
"total = pain + mobility". Sites count the *exceptions* to these *relations*. They learn only the whole numbers.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from murmur import Sent
from murmur.protocol.studies import MIN_SITES
from murmur.studies.design import Array, Design
from murmur.studies.disclosure.causes import Cause
from murmur.studies.disclosure.cells import CELL_SITES, Counts, SiteData

from .guards import revealed_outcomes, strata_of

# N = rows, P = terms

DECIMALS = 9  # to which a relation must hold, on the scale of its term's range


def propose(design: Design, terms: Sequence[int], information: Tensor) -> Tensor:
    """Return a (P, P) matrix whose row for a term has its relation: 1 for itself, and whole numbers for the others.

    The numbers apply to the terms in their own units. A row is 0 if its relation stays within one variable, because
    other guards cover that.

    Args:
        design: The design with all terms.
        terms: The indices of the terms that have an estimate.
        information: The information matrix of these terms.
    """
    inverse = torch.linalg.inv(information)
    widths = _widths(design)[[*terms]]
    scaled_relations = inverse / inverse.diagonal()[:, None]

    relations_PP = information.new_zeros(len(design.terms), len(design.terms))
    relations_PP[np.ix_(terms, terms)] = (scaled_relations * widths[:, None] / widths).round()
    # Sites find the constant themselves.
    relations_PP[0] = 0
    relations_PP[:, 0] = 0

    for relation_P in relations_PP:
        if len(_variables_in(design, relation_P)) < 2:
            relation_P.zero_()
    return relations_PP


def declare(design: Design, empty_table: SiteData) -> Sent:
    """Return the declaration of `count_exceptions`."""
    return Counts.sent(len(design.terms), 1 + len(revealed_outcomes(design, empty_table)))


def count_exceptions(design: Design, data: SiteData, complete_rows: Array, relations_PP: Tensor) -> Tensor:
    """Return a site's counts of each relation's exceptions: first of all, then of those with each outcome.

    A row is an exception if the relation's value is not the most common one in its site and stratum.
    """
    widths_P = _widths(design)
    scaled_relations_PP = (relations_PP * widths_P / widths_P[:, None]).numpy()
    values_NP = (design.inputs(data.columns, len(complete_rows)) @ scaled_relations_PP.T).round(DECIMALS)
    outcomes = revealed_outcomes(design, data)
    strata = strata_of(design, data, complete_rows)

    counts: list[Tensor] = []
    for values_N in values_NP.T:
        relation_data = replace(data, columns={"relation": values_N})
        exceptions = np.zeros_like(complete_rows)
        for rows in strata:
            exceptions |= relation_data.unusual("relation", rows)
        counts.append(data.count([exceptions, *(exceptions & outcome for outcome in outcomes)]))
    return torch.stack(counts)


def causes(design: Design, relations_PP: Tensor, counts: Counts, *, rows: int, within_sites: bool) -> Iterator[Cause]:
    """Yield a cause for each relation whose exceptions are too few people, or at too few sites.

    Args:
        design: The design with all terms.
        relations_PP: The result of `propose`.
        counts: The sum of `count_exceptions` over all sites.
        rows: The number of complete rows.
        within_sites: Whether the model only compares rows within sites.
    """
    min_sites = MIN_SITES if within_sites else CELL_SITES
    for index, relation_P in enumerate(relations_PP):
        exceptions = counts[index, 0]
        holds_for_most = exceptions.rows < rows / 2
        has_small_outcome = holds_for_most and counts[index, 1:].small().any()
        if not exceptions.small(min_sites) and not has_small_outcome:
            continue

        name = design.terms[index].column
        related = _variables_in(design, relation_P)
        others = " and ".join(other for other in related if other != name)
        yield Cause(
            tuple(related),
            f"{name} follows from {others} in most rows. The other rows, or those of them with one outcome, are of "
            f"fewer than {counts.limit} people or at too few sites: leave out one of these terms",
        )


def _widths(design: Design) -> Tensor:
    """Return the (P,) numbers by which the design divides its terms."""
    return torch.tensor([term.width for term in design.terms], dtype=torch.float64)


def _variables_in(design: Design, relation_P: Tensor) -> list[str]:
    """Return the variables and interactions whose terms occur in a relation, each once."""
    return [*dict.fromkeys(design.terms[index].column for index in relation_P.nonzero()[:, 0].tolist())]
