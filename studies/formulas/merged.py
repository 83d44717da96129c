"""A formula in which some categories of a variable count as one, such as "Male + Other"."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from murmur.protocol.study_results.labels import merged_name

from .formula import Formula
from .variables import Array, Columns, Variable

Merged = Mapping[str, Sequence[Sequence[str]]]  # by variable, each group of two or more categories


def mergeable_variables(formula: Formula) -> list[Variable]:
    """Return the categorical variables among the terms, except those whose columns another term or an offset uses.

    That other term would still tell the merged categories apart.
    """
    mergeable: list[Variable] = []
    for variable in formula.variables:
        others = [other for other in (*formula.variables, *formula.offsets) if other != variable]
        shares_columns = any({*variable.columns} & {*other.columns} for other in others)
        if variable.column.categories and not shares_columns:
            mergeable.append(variable)
    return mergeable


def with_merged(formula: Formula, merged: Merged) -> Formula:
    """Return the formula with one category for each group."""
    replaced = {
        variable: _merge(variable, merged[variable.name]) for variable in formula.variables if variable.name in merged
    }
    effects = tuple(tuple(replaced.get(variable, variable) for variable in effect) for effect in formula.effects)
    return replace(formula, effects=effects)


def all_groups(categories: Sequence[str], groups: Sequence[Sequence[str]]) -> list[tuple[str, ...]]:
    """Return what each category of a merged variable stands for. A group takes the place of its first member."""
    group_by_code = {code: tuple(group) for group in groups for code in group}
    return [*dict.fromkeys(group_by_code.get(code, (code,)) for code in categories)]


def _merge(variable: Variable, merged_groups: Sequence[Sequence[str]]) -> Variable:
    column = variable.column
    groups = all_groups(column.categories, merged_groups)
    level_by_code = {code: level for level, group in enumerate(groups) for code in group}
    new_levels = np.array([level_by_code[code] for code in column.categories])

    def compute(columns: Columns) -> Array:
        values = variable.values(columns)
        return np.where(np.isnan(values), np.nan, new_levels[np.nan_to_num(values).astype(int)])

    codes = tuple(map(merged_name, groups))
    labels = [merged_name([column.labels.get(code, code) for code in group]) for group in groups]
    merged_column = column.model_copy(update={"categories": codes, "labels": dict(zip(codes, labels, strict=True))})
    reference = variable.reference and codes[level_by_code[variable.reference]]
    return replace(variable, column=merged_column, compute=compute, reference=reference)
