"""The statistics of a study in the dictionary's own units and codes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any

from murmur.protocol.study_results import ColumnSummary
from murmur.tables.columns import Column
from murmur.tables.study import Study


def described(study: Study, published: Mapping[str, Any]) -> dict[str, ColumnSummary]:
    """All columns. published: the tensors of `Statistics`, in which negative counts are hidden."""
    outcomes = study.columns[study.outcome].categories if study.outcome else ()
    columns: dict[str, ColumnSummary] = {}
    for at, (name, column) in enumerate(study.columns.items()):
        own = {key: tensor[at].tolist() for key, tensor in published.items()}
        if own["known"] < 0:
            columns[name] = ColumnSummary(hidden="fewer than three sites have ten or more values")
        elif column.categories:
            columns[name] = _categories(column, own, outcomes if name != study.outcome else ())
        else:
            columns[name] = _number(column, own)
    return columns


def _categories(column: Column, own: Mapping[str, Any], outcomes: Sequence[str]) -> ColumnSummary:
    summary = ColumnSummary(known=own["known"], counts=_counts(column.categories, own["categories"]))
    if not outcomes:
        return summary
    rows = zip(column.categories, own["by_outcome"], strict=False)
    return summary.model_copy(update={"by_outcome": {code: _counts(outcomes, row) for code, row in rows}})


def _number(column: Column, own: Mapping[str, Any]) -> ColumnSummary:
    low, high = column.range or (-1.0, 1.0)
    half, middle = (high - low) / 2, (high + low) / 2
    least, quartiles = 0.5 if column.type == "whole" else 0.0, list[float]()
    for neighbours in own["neighbours"]:
        values = [(_shortest(x * half + middle, max(error * half, least)), weight) for x, error, weight in neighbours]
        quartiles.append(float(f"{sum(value * weight for value, weight in values):.15g}"))
    return ColumnSummary(
        known=own["known"],
        mean=own["mean"] * half + middle,
        deviation=own["deviation"] * half,
        quartiles=quartiles,
        histogram=[*map(_count, own["bars"])],
    )


def _shortest(value: float, error: float) -> float:
    """The number with the fewest decimals within the error: 0.5 instead of 0.499."""
    return next(short for digits in count() if abs((short := round(value, digits)) - value) <= 1.001 * error) + 0.0


def _counts(categories: Sequence[str], counts: Sequence[float]) -> dict[str, int | None]:
    return dict(zip(categories, map(_count, counts), strict=False))


def _count(n: float) -> int | None:
    return int(n) if n >= 0 else None
