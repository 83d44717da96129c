"""How updates are combined: the weighted mean, or a robust rule that limits the effect of poisoned updates.

Robust rules ignore the weights, because clients report them and a poisoned one would report the largest. Only updates
with weight 0 are left out. The rules read parts of all files in parallel, so memory is that of one model and one part
of each update, and all files are open at once. The result does not depend on the order of arrival: values are sorted,
and updates are in the order of client ids.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from murmur.protocol.errors import BadUpdate
from murmur.protocol.recipes.rounds import Strategy
from murmur.protocol.tensors import FLOATS, Layout, TensorSpec, check_file, write_file

from .weighted_sum import CHUNK, Contribution, Files, round_half_even, weighted_mean

# K = updates, P = elements of a part of the model

Array = np.ndarray[Any, Any]
MAX_STACKED_VALUES = 1 << 22  # values of all updates' parts together, 8 bytes each; so parts are small in large cohorts


def combine_updates(updates: Iterable[Contribution], layout: Layout, strategy: Strategy) -> dict[str, Array]:
    """Combine plain updates with a strategy's rule: the weighted mean, Krum, the median or the trimmed mean.

    Args:
        updates: The updates, in any order. Their values must be finite, which the coordinator checks on arrival.
        layout: The layout of an update: F32, BF16, F64 and I64 tensors.
        strategy: The strategy, whose `combine` names the rule.

    Returns:
        The combined update by name: floats as float64, integers as int64.

    Raises:
        BadUpdate: A file has another layout, or there are too few updates for the rule.
        ValueError: No update has a weight above zero.
    """
    if strategy.combine == "mean":
        return weighted_mean(updates, layout)

    nonzero = sorted((update for update in updates if update.weight), key=lambda update: update.client)
    if not nonzero:
        raise ValueError("the weights sum to zero: there is nothing to combine")
    if strategy.combine == "krum":
        chosen = krum(nonzero, layout, byzantine=strategy.byzantine, selected=strategy.selected)
        return weighted_mean([replace(update, weight=1.0) for update in chosen], layout)

    # The other rules work on each element separately.
    rule = median if strategy.combine == "median" else trimmed_by(strategy.trim)
    flat = {
        spec.name: np.empty(spec.numel, np.float64 if spec.dtype in FLOATS else np.int64) for spec in layout.tensors
    }
    for name, part, rows_KP in _stacked_parts(nonzero, layout):
        rows_KP.sort(axis=0)
        flat[name][part] = rule(rows_KP)
    return {spec.name: flat[spec.name].reshape(spec.shape) for spec in layout.tensors}


def median(sorted_KP: Array) -> Array:
    """Return the median of each sorted column, (P,): of two middle values the mean, for integers rounded half to even.

    Source: Yin et al. 2018, "Byzantine-Robust Distributed Learning", Definition 1, arXiv:1803.01498.
    """
    low = sorted_KP[(len(sorted_KP) - 1) // 2]
    high = sorted_KP[len(sorted_KP) // 2]
    if low.dtype.kind == "f":
        return low / 2 + high / 2

    floor_mean = (low & high) + ((low ^ high) >> 1)  # without overflow
    round_up = (low ^ high) & floor_mean & 1  # 1 if the mean ends in .5 and its floor is odd
    return floor_mean + round_up


def trimmed_by(share: float) -> Callable[[Array], Array]:
    """Return a rule that removes this share of each sorted column's values at each end, and averages the others.

    Of K values, `trim_count(K, share)` are removed at each end. For integers, the exact mean is rounded half to even.

    Source: Yin et al. 2018, "Byzantine-Robust Distributed Learning", Definition 2, arXiv:1803.01498.
    """

    def trimmed_mean(sorted_KP: Array) -> Array:
        cut = trim_count(len(sorted_KP), share)
        middle_rows = sorted_KP[cut : len(sorted_KP) - cut]
        if middle_rows.dtype.kind != "f":
            return round_half_even(middle_rows.astype(object).sum(axis=0), len(middle_rows)).astype(np.int64)
        total = middle_rows[0].copy()
        for row in middle_rows[1:]:  # numpy's sum uses another order for narrow parts
            total += row
        return total / len(middle_rows)

    return trimmed_mean


def trim_count(count: int, share: float) -> int:
    """Return how many of `count` values are removed at each end: the share rounded up, as long as one value is left."""
    return min(math.ceil(round(share * count, 9)), (count - 1) // 2)


def krum(updates: Sequence[Contribution], layout: Layout, *, byzantine: int, selected: int = 1) -> list[Contribution]:
    """Select the updates that are closest to their nearest n - byzantine - 2 others (Krum, or multi-Krum for several).

    An update's score is the sum of its squared L2 distances to those others, over all floating-point tensors.

    Source: Blanchard et al. 2017, "Machine Learning with Adversaries: Byzantine Tolerant Gradient Descent", section 4.

    Args:
        updates: The n updates. Ties go to the earlier one, so pass them in the order of client ids.
        layout: The layout of an update.
        byzantine: The number of updates that may be poisoned.
        selected: The number of updates to select; at most n - byzantine are.

    Returns:
        The updates with the lowest scores, in their original order.

    Raises:
        BadUpdate: There are fewer than 2 · byzantine + 3 updates.
    """
    n = len(updates)
    if n < 2 * byzantine + 3:
        raise BadUpdate(
            f"there are {n} updates, and Krum needs {2 * byzantine + 3} to tolerate {byzantine} poisoned ones"
        )

    # Fill the upper triangle of the squared distances, then mirror it.
    squares_KK = np.zeros((n, n))
    for _, _, rows_KP in _stacked_parts(updates, layout):
        if rows_KP.dtype.kind == "f":
            for i in range(n - 1):
                differences = rows_KP[i + 1 :] - rows_KP[i]
                squares_KK[i, i + 1 :] += np.einsum("kp,kp->k", differences, differences)
    squares_KK += squares_KK.T
    np.fill_diagonal(squares_KK, np.inf)  # an update is not its own neighbour

    neighbours = n - byzantine - 2
    scores_K = np.sort(squares_KK, axis=1)[:, :neighbours].sum(axis=1)
    best = np.argsort(scores_K, kind="stable")[: min(selected, n - byzantine)]
    return [updates[i] for i in sorted(best)]


def write_group_mean(path: Path, mean: Mapping[str, Array], layout: Layout) -> None:
    """Write a group's mean update (from `weighted_mean` or `unflatten`) for `combine_groups`."""
    write_file(path, mean, _mean_layout(layout))


def combine_groups(means: Mapping[int, Path], layout: Layout, strategy: Strategy) -> dict[str, Array]:
    """Combine the groups' means with a strategy's rule and equal weights.

    `means` has the files from `write_group_mean`, by group number, and `layout` is that of an update.
    """
    updates = [Contribution(client=f"{group:06}", path=path, weight=1.0) for group, path in means.items()]
    return combine_updates(updates, _mean_layout(layout), strategy)


def _mean_layout(layout: Layout) -> Layout:
    """Return the layout of a group's mean, in which values that were added up in float64 stay in float64."""
    return Layout(
        tuple(TensorSpec(spec.name, "F64" if spec.dtype in FLOATS else "I64", spec.shape) for spec in layout.tensors)
    )


def _stacked_parts(updates: Sequence[Contribution], layout: Layout) -> Iterator[tuple[str, slice, Array]]:
    """Yield the same part of every update at once, as (tensor's name, slice of its elements, values), in order.

    The values are (K, P) float64 or int64. They may be modified, and are valid until the next iteration.
    """
    for update in updates:
        check_file(update.path, layout)

    float_names = {spec.name for spec in layout.tensors if spec.dtype in FLOATS}
    chunk = min(CHUNK, max(1, MAX_STACKED_VALUES // len(updates)))
    float_rows = np.empty((len(updates), chunk), np.float64)
    integer_rows = np.empty((len(updates), chunk), np.int64)
    with Files([update.path for update in updates], layout) as files:
        for name, part, i, values in files.parts(chunk):
            rows = float_rows if name in float_names else integer_rows
            rows_KP = rows[:, : values.size]
            rows_KP[i] = values
            if i == len(updates) - 1:  # all files have delivered this part
                yield name, part, rows_KP
