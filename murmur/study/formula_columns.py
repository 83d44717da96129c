"""Lets the formulas of `murmur study try` decide their columns, over the guesses in the dictionary."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from murmur.protocol.formula_syntax import Node, split_formula
from murmur.tables.columns import Column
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
    formulas: Sequence[str], columns: Mapping[str, Column], person: str, tables: Mapping[Path, Table]
) -> dict[str, Column]:
    """Return the formulas' columns that the dictionary lacks, and their factors whose range is still the wide guess."""
    headers = [*next(iter(tables.values())).columns]
    nodes: list[Node] = []
    for formula in formulas:
        roles = split_formula(formula, [*columns, *headers])
        nodes += [*roles.left_side, *roles.terms]
    names = {name for node in nodes for name in node.names}
    factors = {name for node in nodes for name in _factors_in(node)}

    changed: dict[str, Column] = {}
    for name in (header for header in headers if header in names):
        old = columns.get(name)
        if old is None or old.type == "text":
            new = propose_named(name, tables, is_factor=name in factors)
        elif name in factors and old == propose_named(name, tables, is_factor=False):
            new = propose_named(name, tables, is_factor=True)
        else:
            continue
        if new and new != old and name != person:
            changed[name] = new
    return changed


def _factors_in(node: Node) -> set[str]:
    if node.kind == "call" and node.value in FACTOR_CALLS:
        return {part.value for part in node.parts[:1] if part.kind == "name"}
    return set[str]().union(*map(_factors_in, node.parts))
