"""The statistics of a study in the dictionary's own units and codes."""

from collections.abc import Collection, Mapping, Sequence
from itertools import count
from typing import Any

from torch import Tensor

from murmur.protocol.study_results import HIDDEN_COLUMNS, ColumnSummary
from murmur.tables.columns import Column
from murmur.tables.study import Study


def summarize_columns(
    study: Study, published: Mapping[str, Tensor], by_outcome: Mapping[str, Tensor], lacking: Collection[str], bars: int
) -> dict[str, ColumnSummary]:
    """Return the summary of each of the study's columns, from the tensors that `Statistics` has computed.

    Args:
        study: The dictionary of the described columns.
        published: Tensors with one entry for each column. `known` is its number of rows with a value, or 0 if the whole
            column is suppressed. `lines` has the counts of its categories or bars, and last that of its missing values.
            A negative count is suppressed. `_number_fields` reads the other tensors.
        by_outcome: The counts by category and outcome, for each column whose table is published.
        lacking: The columns that are suppressed because they would reveal a site's totals, not for too few people.
        bars: The number of bars in a histogram.
    """
    summaries: dict[str, ColumnSummary] = {}
    for index, (name, column) in enumerate(study.columns.items()):
        statistics: dict[str, Any] = {key: tensor[index].tolist() for key, tensor in published.items()}
        if not statistics["known"]:
            reason = "lacking" if name in lacking else "few"
            summaries[name] = ColumnSummary(hidden=HIDDEN_COLUMNS[reason])
            continue

        lines = statistics["lines"]
        missing_is_published = lines[-1] >= 0  # otherwise the number of known values would reveal it
        fields: dict[str, Any] = {"known": int(statistics["known"]) if missing_is_published else None}
        if column.categories:
            fields["counts"] = _counts_by_category(column.categories, lines)
        else:
            fields |= _number_fields(column, statistics)
            fields["histogram"] = [_count_or_none(rows) for rows in lines[:bars]]

        if column.categories and name != study.outcome and study.outcome:
            outcomes = study.columns[study.outcome].categories
            if outcomes:
                fields["by_outcome"] = _counts_by_outcome(column.categories, outcomes, by_outcome.get(name))
        summaries[name] = ColumnSummary(**fields)
    return summaries


def _number_fields(column: Column, statistics: Mapping[str, Any]) -> dict[str, Any]:
    """Return a number's mean, standard deviation and quartiles in its own unit, as far as they are published.

    Args:
        column: The number's definition.
        statistics: Its values on the scale on which its range is -1 to 1. `moments` and `quartiles` say whether these
            are published. For each quartile, `neighbours` has the two values around it, each with its largest error
            and its weight in the quartile.
    """
    low, high = column.range or (-1.0, 1.0)
    half_range = (high - low) / 2
    middle = (high + low) / 2
    least_error = 0.5 if column.type == "whole" else 0.0  # so that whole numbers get no decimals

    def unscale(value: float, error: float) -> float:
        return _round_within_error(value * half_range + middle, max(error * half_range, least_error))

    quartiles = list[float]()
    if statistics["quartiles"]:
        for neighbours in statistics["neighbours"]:
            quartile = sum(unscale(value, error) * weight for value, error, weight in neighbours)
            quartiles.append(float(f"{quartile:.15g}"))  # without the noise of floating-point arithmetic

    if not statistics["moments"]:
        return {"quartiles": quartiles}
    return {
        "mean": statistics["mean"] * half_range + middle,
        "deviation": statistics["deviation"] * half_range,
        "quartiles": quartiles,
    }


def _round_within_error(value: float, error: float) -> float:
    """Return the number with the fewest decimals that is within the error of a value: 0.5 instead of 0.499."""
    candidates = (round(value, decimals) for decimals in count())
    shortest = next(candidate for candidate in candidates if abs(candidate - value) <= 1.001 * error)
    return shortest + 0.0  # turns -0.0 into 0.0


def _counts_by_outcome(
    categories: Sequence[str], outcomes: Sequence[str], table: Tensor | None
) -> dict[str, dict[str, int | None]]:
    """Return the counts by category and outcome from a tensor. Without one, all counts are suppressed."""
    if table is None:
        return {code: dict.fromkeys(outcomes) for code in categories}
    lines = zip(categories, table.tolist(), strict=True)
    return {code: _counts_by_category(outcomes, counts) for code, counts in lines}


def _counts_by_category(categories: Sequence[str], counts: Sequence[float]) -> dict[str, int | None]:
    """Return the first counts by their categories. Any further counts are ignored."""
    return dict(zip(categories, map(_count_or_none, counts), strict=False))


def _count_or_none(rows: float) -> int | None:
    """Return a count, or None if it is suppressed, which a negative number stands for."""
    return int(rows) if rows >= 0 else None
