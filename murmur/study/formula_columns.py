"""Lets the formulas of `murmur study try` decide their columns, over the guesses in the dictionary."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from murmur.protocol.formula_syntax import Node, split_formula
from murmur.tables.columns import Column
from murmur.tables.infer import MAX_CATEGORIES
from murmur.tables.joint_dictionary import propose_named
from murmur.tables.read import Table

FACTOR_CALLS = ("factor", "as.factor")


def means_all_columns(formula: str) -> bool:
    """Return whether a formula is like `ill ~ .`, which has a term for every other column."""
    return formula.partition("~")[2].strip() == "."


def with_terms(formula: str, terms: Sequence[str]) -> str:
    return f"{formula.partition('~')[0].strip()} ~ {' + '.join(terms) or 1}"


def without_dot(formula: str) -> str:
    return with_terms(formula, []) if means_all_columns(formula) else formula


def columns_to_change(
    formulas: Sequence[str], columns: Mapping[str, Column], tables: Mapping[Path, Table]
) -> dict[str, Column]:
    """Return the columns that the formulas need and that the dictionary lacks, or has in a form that they can't use."""
    headers = [*next(iter(tables.values())).columns]
    nodes: list[Node] = []
    for formula in formulas:
        roles = split_formula(formula, [*columns, *headers])
        nodes += filter(None, (roles.outcome, roles.time, roles.entry, *roles.terms))
    names = {name for node in nodes for name in node.names}
    factors = {name for node in nodes for name in _factors_in(node)}

    missing = [name for name in headers if name in names and name not in columns]
    unsuited = [name for name, column in columns.items() if name in factors and _has_no_levels(column)]
    proposals = {name: propose_named(name, tables, is_factor=name in factors) for name in (*missing, *unsuited)}
    return {name: column for name, column in proposals.items() if column}


def _factors_in(node: Node) -> set[str]:
    if node.kind == "call" and node.value in FACTOR_CALLS:
        return {part.value for part in node.parts[:1] if part.kind == "name"}
    return set[str]().union(*map(_factors_in, node.parts))


def _has_no_levels(column: Column) -> bool:
    """Return whether a column is a number whose range gives `factor` no list of levels."""
    if column.range is None:
        return False
    low, high = column.range
    return column.type != "whole" or high - low >= MAX_CATEGORIES
