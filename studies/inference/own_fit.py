"""A site's own fit of a regression: the terms that it can estimate alone, and those that it may publish by name.

A site may lack a level or a variable, or a level may separate its outcomes. A tiny ridge penalty gives the other terms
their usual estimates. It decides a term's estimate exactly if the rows don't, which the term's variance shows.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from murmur.protocol.studies import ENOUGH_PEOPLE
from murmur.studies.design import Array, Design, Term
from murmur.studies.disclosure import by_site
from murmur.studies.disclosure.causes import Cause
from murmur.studies.disclosure.cells import SiteData
from murmur.studies.families import Family
from murmur.studies.likelihood import Evaluation, Likelihood, Sample
from murmur.studies.newton import MOST_STEPS, Newton, Verdict

from . import guards, relations, term_guards
from .covariance import sandwich_meat

# N = rows, P = terms

RIDGE = 1e-11  # of the largest information of a term
MOST_RIDGE_SHARE = 1e-4  # of a term's precision; this also bounds the relative bias of its estimate
PEOPLE_PER_PARAMETER = 3


class OwnFit(NamedTuple):
    """A site's fit with its own intercept. The tensors have all P terms, and are 0 for those that were not fitted.

    Attributes:
        has_estimate: Whether the site's rows determine a finite estimate. Otherwise its other values mean nothing.
        estimate: The coefficient.
        variance: Its variance.
        information: The (P, P) information matrix with the penalty.
    """

    has_estimate: Tensor
    estimate: Tensor
    variance: Tensor
    information: Tensor


def fit_alone(family: Family, rows: Sample, terms: list[int], clusters: Tensor | None, *, scaled: bool) -> OwnFit:
    """Fit the terms with these indices to one site's rows.

    The variances are robust if `clusters` is given, and with `scaled` they allow for the site's own overdispersion.
    No term has an estimate if the site has too few people, a linear fit is exact, or the fit does not converge.
    """
    term_count = rows.x.shape[1]
    zeros = rows.x.new_zeros(term_count)
    fit = OwnFit(zeros.bool(), zeros.clone(), zeros.clone(), rows.x.new_zeros(term_count, term_count))
    people = len(rows.people.unique())
    optimum = _maximize(family, rows, terms) if people >= ENOUGH_PEOPLE and terms else None
    if optimum is None:
        return fit

    inverse = torch.linalg.inv(optimum.likelihood.information)
    ridge_shares = optimum.ridge * inverse.diagonal()
    parameter_count = 1 + round(float((1 - ridge_shares).sum()))  # the rank, with the site's intercept
    if people < PEOPLE_PER_PARAMETER * parameter_count:
        return fit

    if clusters is not None:
        variance = (inverse @ sandwich_meat(optimum.evaluation.scores[:, terms], clusters) @ inverse).diagonal()
    elif family.gaussian or scaled:
        pearson_chi2 = optimum.evaluation.residuals.square().sum()
        variance = inverse.diagonal() * pearson_chi2 / (len(rows.y) - parameter_count)
    else:
        variance = inverse.diagonal()

    fit.has_estimate[terms] = (ridge_shares < MOST_RIDGE_SHARE) & (variance > 0)
    fit.estimate[terms] = optimum.coefficients
    fit.variance[terms] = variance
    fit.information[np.ix_(terms, terms)] = optimum.likelihood.information
    return fit


class OwnRows(NamedTuple):
    """What a named site fits: its table, the (N,) mask of its rows, and the (P,) mask of the terms that it lacks."""

    data: SiteData
    rows: Array
    lacks_values: Tensor


def own_rows(design: Design, data: SiteData, selected_rows: Array, complete_rows: Array) -> OwnRows:
    """Return the complete rows, or else let a site do without the columns of terms in which it has no value.

    The table then has a constant in each such column.
    """
    if complete_rows.any():
        return OwnRows(data, complete_rows, torch.zeros(len(design.terms), dtype=torch.bool))

    of_terms = {name for variable in design.formula.variables for name in variable.columns}
    others = (variable for variable in design.variables if variable not in design.formula.variables)
    optional = of_terms.difference(*(variable.columns for variable in others))
    lacking = {name for name in optional if not (selected_rows & data.known(name)).any()}

    # 1 is a category's position, and has a logarithm.
    filled = replace(data, columns={**data.columns, **dict.fromkeys(lacking, np.ones(len(data.people)))})
    has_value = (~np.isnan(variable.values(filled.columns)) for variable in design.variables)
    is_lacking = [not lacking.isdisjoint(_names_in(term)) for term in design.terms]
    rows = np.logical_and.reduce([selected_rows, *has_value]) if lacking else complete_rows
    return OwnRows(filled, rows, torch.tensor(is_lacking))


def terms_with_small_cells(design: Design, data: SiteData, rows: Array, fit: OwnFit, limit: int) -> Tensor:
    """Return the (P,) mask of the terms whose estimates would show a small group of this site's people.

    All terms are marked if the site's numbers of people or events are small. The intercept stands for these numbers.
    """
    all_terms = torch.ones(len(design.terms), dtype=torch.bool)
    if not rows.any():
        return ~all_terms

    cells = term_guards.cells(design, data, rows, crossed=guards.category_groups(design, data, rows))
    census = by_site.own_census(replace(data, rows={"own": rows}), cells, limit)
    if not census.used or census.cells["events"].small().any():
        return all_terms

    # A variable with a single value at this site forms no group.
    constant = {
        variable.name for variable in design.formula.variables if not np.ptp(variable.values(data.columns)[rows])
    }
    causes = [
        *term_guards.causes(design, census, within_sites=False),
        *guards.dominated_numbers(design, data, guards.distances(design, data, rows), limit),
        *_causes_of_relations(design, data, rows, fit, limit),
    ]

    has_small_cell = ~all_terms
    for subject in {subject for cause in causes for subject in cause.subjects} - constant:
        is_concerned = torch.tensor([subject in _names_in(term) for term in design.terms])
        has_small_cell |= is_concerned if is_concerned.any() else all_terms  # such as the outcome, or the weights
    return with_related_terms(design, has_small_cell)


def with_related_terms(design: Design, marked_P: Tensor) -> Tensor:
    """Return the mask with all terms that share a column with a marked one, also by way of further terms."""
    columns = [{name for factor in term.factors for name in factor.variable.columns} for term in design.terms]
    while True:
        marked_columns = set[str]().union(*(names for names, marked in zip(columns, marked_P, strict=True) if marked))
        related_P = marked_P | torch.tensor([not names.isdisjoint(marked_columns) for names in columns])
        if related_P.equal(marked_P):
            return marked_P
        marked_P = related_P


class _Optimum(NamedTuple):
    coefficients: Tensor  # of the fitted terms
    evaluation: Evaluation
    likelihood: Likelihood  # of the fitted terms, with the penalty
    ridge: float


def _maximize(family: Family, rows: Sample, terms: list[int]) -> _Optimum | None:
    """Maximize the penalized likelihood by Newton's method. Return None if that does not converge."""
    coefficients = rows.x.new_zeros(rows.x.shape[1])
    newton = Newton({})  # with an empty state
    ridge = 0.0
    for _ in range(2 * MOST_STEPS):  # a term that separates the outcomes takes about 25
        evaluation = family.likelihood(rows, coefficients, True)  # True: it fits the site's intercept itself
        likelihood = evaluation.likelihood.of_terms(terms)
        ridge = ridge or RIDGE * max(float(likelihood.information.diagonal().max()), float(rows.row_weight.mean()))
        current = coefficients[terms]
        penalized = likelihood._replace(
            deviance=likelihood.deviance + ridge * current.square().sum(),
            score=likelihood.score - ridge * current,
            information=likelihood.information + ridge * torch.eye(len(terms), dtype=torch.float64),
        )

        dispersion = float(likelihood.deviance) / len(rows.y) if family.gaussian else 1.0
        if dispersion <= ridge / len(rows.y):  # the fit is exact
            return None
        # With the penalty, the verdict INFINITE only means that the way is long.
        if newton.step(current, penalized, dispersion) is Verdict.CONVERGED:
            return _Optimum(newton.coefficients, evaluation, penalized, ridge)
        coefficients[terms] = newton.coefficients
    return None


def _causes_of_relations(design: Design, data: SiteData, rows: Array, fit: OwnFit, limit: int) -> Iterator[Cause]:
    terms = fit.information.diagonal().nonzero()[:, 0].tolist()
    if terms:
        relations_PP = relations.propose(design, terms, fit.information[terms][:, terms])
        counts = by_site.own_counts(data, relations.count_exceptions(design, data, rows, relations_PP), limit)
        yield from relations.causes(design, relations_PP, counts, rows=int(rows.sum()), within_sites=False)


def _names_in(term: Term) -> set[str]:
    """Return the names by which a cause can refer to a term: its own, and those of its variables and columns."""
    variables = [part for factor in term.factors for part in (factor.variable, *factor.variable.inner)]
    return {term.name, term.column, *(name for variable in variables for name in (variable.name, *variable.columns))}
