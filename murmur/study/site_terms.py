"""Rewrites a formula for pooled data. For example, with a table for each site, `centre` stands for site effects."""

from collections.abc import Collection
from typing import NamedTuple

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import Node, Roles, quoted, split_formula
from murmur.study.formula_columns import with_terms

_GROUPING_FUNCTIONS = ("factor", "as.factor", "strata")


class WithoutSiteTerms(NamedTuple):
    """A formula without the terms that name the site, and the columns of those terms."""

    formula: str
    site_columns: list[str]


def remove_site_terms(formula: str, site_columns: Collection[str], other_columns: Collection[str]) -> WithoutSiteTerms:
    """Remove `centre`, `factor(centre)`, `strata(centre)` and `(1 | centre)` for each of the site columns.

    Other uses of these columns remain, such as interactions.

    Raises:
        OperatorError: The text is not a formula, or has no other term.
    """
    roles = split_formula(formula, [*site_columns, *other_columns])
    terms = _terms_of(roles)

    site_terms = [term for term in terms if _is_grouping(term) and term.names <= {*site_columns}]
    other_terms = [term for term in terms if term not in site_terms]
    if not site_terms:
        return WithoutSiteTerms(formula, [])
    if not other_terms:
        raise OperatorError(
            f"{_spell(site_terms[0])} is constant within each table, and a regression doesn't report the sites' own "
            "effects: add a term, or compare the sites with murmur study stats --by-site"
        )

    left_side = quoted(roles.outcome.value) if roles.is_plain_sum else formula.partition("~")[0].strip()
    right_side = " + ".join(map(_spell, other_terms))
    return WithoutSiteTerms(f"{left_side} ~ {right_side}", [name for term in site_terms for name in term.names])


def with_outcome(formula: str, outcome: str, columns: Collection[str]) -> str:
    """Return a formula with another outcome, or with another event in its `Surv`."""
    roles = split_formula(formula, columns)
    times = [_spell(node) for node in (roles.entry, roles.time) if node]
    left_side = f"Surv({', '.join([*times, outcome])})" if times else outcome
    right_side = " + ".join(map(_spell, roles.terms)) if roles.is_plain_sum else formula.partition("~")[2].strip()
    return f"{left_side} ~ {right_side}"


def cluster_columns(formula: str, columns: Collection[str]) -> list[str]:
    """Return each column of a term such as `(1 | patient)` or `cluster(patient)`."""
    terms = _terms_of(split_formula(formula, columns))
    return [name for term in terms if _is_cluster(term) for name in term.names]


def without_clusters(formula: str, columns: Collection[str], name: str) -> str:
    """Return a formula without such terms of one column."""
    terms = _terms_of(split_formula(formula, columns))
    return with_terms(formula, [_spell(term) for term in terms if not (_is_cluster(term) and term.names == {name})])


def _is_cluster(term: Node) -> bool:
    match term:
        case Node("|", parts=(Node("number", "1"), Node("name"))) | Node("call", "cluster", parts=(Node("name"),)):
            return True
        case _:
            return False


def _terms_of(roles: Roles) -> list[Node]:
    return [summand for term in roles.terms for summand in _summands(term)]


def _summands(node: Node) -> list[Node]:
    if node.kind != "+":
        return [node]
    return [summand for part in node.parts for summand in _summands(part)]


def _is_grouping(term: Node) -> bool:
    """Return whether a term only gives each value of one column its own intercept."""
    match term:
        case Node("name") | Node("|", parts=(Node("number", "1"), Node("name"))):
            return True
        case Node("call", function, parts=(Node("name"),)):
            return function in _GROUPING_FUNCTIONS
        case _:
            return False


def _spell(term: Node) -> str:
    if term.kind == "name":
        return quoted(term.value)
    return f"({term.source})" if term.kind == "|" else term.source
