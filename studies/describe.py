"""The statistics of a study in the dictionary's own units and codes."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import count
from typing import Any

from murmur.protocol.study_results import HIDDEN_COLUMNS, ColumnSummary
from murmur.tables.columns import Column
from murmur.tables.study import Study


def described(
    study: Study, published: Mapping[str, Any], by_outcome: Mapping[str, Any], lacking: Collection[str], bars: int
) -> dict[str, ColumnSummary]:
    """All columns. published, by_outcome: the tensors of `Statistics`, in which negative counts are hidden.

    lacking: the columns that are hidden because they would reveal a site's totals.
    """
    columns: dict[str, ColumnSummary] = {}
    for at, (name, column) in enumerate(study.columns.items()):
        own = {key: tensor[at].tolist() for key, tensor in published.items()}
        if not own["known"]:
            columns[name] = ColumnSummary(hidden=HIDDEN_COLUMNS["lacking" if name in lacking else "few"])
            continue
        values: dict[str, Any] = {"known": int(own["known"]) if own["lines"][-1] >= 0 else None}
        if column.categories:
            values["counts"] = _counts(column.categories, own["lines"])
        else:
            values |= _number(column, own) | {"histogram": [*map(_count, own["lines"][:bars])]}
        if column.categories and name != study.outcome and study.outcome:
            outcomes = study.columns[study.outcome].categories
            table = by_outcome[name].tolist() if name in by_outcome else [[-1] * len(outcomes)] * len(column.categories)
            rows = {code: _counts(outcomes, row) for code, row in zip(column.categories, table, strict=True)}
            values |= {"by_outcome": rows} if outcomes else {}
        columns[name] = ColumnSummary(**values)
    return columns


def _number(column: Column, own: Mapping[str, Any]) -> dict[str, Any]:
    low, high = column.range or (-1.0, 1.0)
    half = (high - low) / 2
    middle = (high + low) / 2
    least = 0.5 if column.type == "whole" else 0.0
    quartiles = list[float]()
    for neighbours in own["neighbours"] if own["quartiles"] else ():
        values = [(_shortest(x * half + middle, max(error * half, least)), weight) for x, error, weight in neighbours]
        quartiles.append(float(f"{sum(value * weight for value, weight in values):.15g}"))
    moments = {"mean": own["mean"] * half + middle, "deviation": own["deviation"] * half}
    return {**(moments if own["moments"] else {}), "quartiles": quartiles}


def _shortest(value: float, error: float) -> float:
    """The number with the fewest decimals within the error: 0.5 instead of 0.499."""
    return next(short for digits in count() if abs((short := round(value, digits)) - value) <= 1.001 * error) + 0.0


def _counts(categories: Sequence[str], counts: Sequence[float]) -> dict[str, int | None]:
    return dict(zip(categories, map(_count, counts), strict=False))


def _count(n: float) -> int | None:
    return int(n) if n >= 0 else None
