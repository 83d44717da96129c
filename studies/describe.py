"""The statistics of a study in the dictionary's own units and codes."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import count
from typing import Any

from murmur.tables.columns import Column
from murmur.tables.study import Study

MOST_CATEGORIES = 64


def describable(study: Study) -> list[str]:
    """The columns that have statistics: numbers with a range, and categories."""
    return [
        name
        for name, column in study.columns.items()
        if name != study.person and (column.range or 0 < len(column.categories) <= MOST_CATEGORIES)
    ]


def described(study: Study, found: Mapping[str, Any], *, study_sha256: str, sites: int) -> dict[str, Any]:
    """All columns. found: the tensors of `Statistics`.

    A column has `known`, and either `counts` or `mean`, `deviation`, `quartiles` and `histogram`; categories also have
    `by_outcome`: counts for each category of the outcome. None stands for a hidden count. A column has nothing but
    `hidden` if too few sites know it.
    """
    outcomes = study.columns[study.outcome].categories if study.outcome else ()
    columns: dict[str, Any] = {}
    for at, (name, column) in enumerate(study.columns.items()):
        columns[name] = _column(column, found, at)
        if "counts" in columns[name] and outcomes and name != study.outcome:
            rows = found["by_outcome"][at][: len(column.categories)].tolist()
            columns[name]["by_outcome"] = {
                category: {outcome: _count(n) for outcome, n in zip(outcomes, row, strict=False)}
                for category, row in zip(column.categories, rows, strict=True)
            }
    return {
        "kind": "statistics",
        "study": study_sha256,
        "sites": sites,
        "rows": int(found["total"]),
        "columns": columns,
    }


def _column(column: Column, found: Mapping[str, Any], at: int) -> dict[str, Any]:
    known = int(found["known"][at])
    if known < 0:
        return {"hidden": "fewer than three sites have ten or more values"}
    if column.categories:
        counts = found["categories"][at][: len(column.categories)].tolist()
        return {"known": known, "counts": dict(zip(column.categories, map(_count, counts), strict=True))}
    low, high = column.range or (-1.0, 1.0)
    half, middle = (high - low) / 2, (high + low) / 2
    quartiles = zip(found["quartiles"][at].tolist(), found["precision"][at].tolist(), strict=True)
    least = 0.5 if column.type == "whole" else 0.0
    return {
        "known": known,
        "mean": float(found["mean"][at]) * half + middle,
        "deviation": float(found["deviation"][at]) * half,
        "quartiles": [_shortest(value * half + middle, max(error * half, least)) for value, error in quartiles],
        "histogram": [*map(_count, found["bars"][at].tolist())],
    }


def _shortest(value: float, error: float) -> float:
    """The number with the fewest decimals within the error: 0.5 instead of 0.499."""
    return next(short for digits in count() if abs((short := round(value, digits)) - value) <= 1.001 * error) + 0.0


def _count(n: float) -> int | None:
    return int(n) if n >= 0 else None
