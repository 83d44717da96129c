"""How updates are combined: the weighted mean, or a robust rule that limits the effect of poisoned updates.

Robust rules ignore the weights, because clients report them and a poisoned one would report the largest. Only updates
with weight 0 are left out. The rules read parts of all files in parallel, so memory is that of one model and one part
of each update, and all files are open at once. The result does not depend on the order of arrival: values are sorted,
and updates are in the order of client ids.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from murmur.protocol.errors import BadUpdate
from murmur.protocol.recipe_sections import Strategy
from murmur.protocol.tensors import FLOATS, Layout, TensorSpec, check_file, write_file

from .weighted_sum import CHUNK, Contribution, Files, round_half_even, weighted_mean

# K = updates, P = elements of a part of the model

Array = np.ndarray[Any, Any]
VALUES = 1 << 22  # values of all updates' parts together, 8 bytes each; so parts are small in large cohorts


def combined(updates: Iterable[Contribution], layout: Layout, strategy: Strategy) -> dict[str, Array]:
    """Combine plain updates with a strategy's rule: by name, floats as float64, integers as int64.

    layout: of the updates, F32, BF16, F64 and I64. Their values must be finite, which the coordinator checks on
    arrival.
    Raises BadUpdate for a file with another layout or too few updates for the rule, ValueError without any.
    """
    if strategy.combine == "mean":
        return weighted_mean(updates, layout)
    given = sorted((u for u in updates if u.weight), key=lambda u: u.client)
    if not given:
        raise ValueError("the weights sum to zero: there is nothing to combine")
    if strategy.combine == "krum":
        chosen = krum(given, layout, byzantine=strategy.byzantine, selected=strategy.selected)
        return weighted_mean([replace(u, weight=1.0) for u in chosen], layout)
    rule = median if strategy.combine == "median" else trimmed_by(strategy.trim)
    found = {t.name: np.empty(t.numel, np.float64 if t.dtype in FLOATS else np.int64) for t in layout.tensors}
    for name, part, rows_KP in _side_by_side(given, layout):
        rows_KP.sort(axis=0)
        found[name][part] = rule(rows_KP)
    return {t.name: found[t.name].reshape(t.shape) for t in layout.tensors}


def median(sorted_KP: Array) -> Array:
    """(P,) The median of each column. With two middle values it is their mean, for integers rounded half to even.

    Source: Yin et al. 2018, "Byzantine-Robust Distributed Learning", Definition 1, arXiv:1803.01498.
    """
    low = sorted_KP[(len(sorted_KP) - 1) // 2]
    high = sorted_KP[len(sorted_KP) // 2]
    if low.dtype.kind == "f":
        return low / 2 + high / 2
    down = (low & high) + ((low ^ high) >> 1)  # the mean rounded down, without overflow
    return down + ((low ^ high) & down & 1)


def trimmed_by(share: float) -> Callable[[Array], Array]:
    """A rule that removes this share of each column's values at each end, and averages the others.

    Of K values, `cut_of(K)` are removed at each end. Integers: the exact mean, rounded half to even.
    Source: Yin et al. 2018, "Byzantine-Robust Distributed Learning", Definition 2, arXiv:1803.01498.
    """

    def trimmed_mean(sorted_KP: Array) -> Array:
        cut = cut_of(len(sorted_KP), share)
        kept = sorted_KP[cut : len(sorted_KP) - cut]
        if kept.dtype.kind != "f":
            return round_half_even(kept.astype(object).sum(axis=0), len(kept)).astype(np.int64)
        total = kept[0].copy()
        for row in kept[1:]:  # numpy's sum uses another order for narrow parts
            total += row
        return total / len(kept)

    return trimmed_mean


def cut_of(count: int, share: float) -> int:
    """How many of `count` values are removed at each end: the share rounded up, as long as one value is left."""
    return min(math.ceil(round(share * count, 9)), (count - 1) // 2)


def krum(given: Sequence[Contribution], layout: Layout, *, byzantine: int, selected: int = 1) -> list[Contribution]:
    """The `selected` updates that are closest to their nearest n - byzantine - 2 others; multi-Krum for more than one.

    The distance is the squared L2 distance over all floating-point tensors. Ties are resolved by id.
    Raises BadUpdate for fewer than 2 · byzantine + 3 updates.
    Source: Blanchard et al. 2017, "Machine Learning with Adversaries: Byzantine Tolerant Gradient Descent", section 4.
    """
    n = len(given)
    if n < 2 * byzantine + 3:
        raise BadUpdate(
            f"there are {n} updates, and Krum needs {2 * byzantine + 3} to tolerate {byzantine} poisoned ones"
        )
    squares_KK = np.zeros((n, n))
    for _, _, rows_KP in _side_by_side(given, layout):
        if rows_KP.dtype.kind == "f":
            for i in range(n - 1):
                apart = rows_KP[i + 1 :] - rows_KP[i]
                squares_KK[i, i + 1 :] += np.einsum("kp,kp->k", apart, apart)
    squares_KK += squares_KK.T
    np.fill_diagonal(squares_KK, np.inf)  # an update is not its own neighbour
    scores_K = np.sort(squares_KK, axis=1)[:, : n - byzantine - 2].sum(axis=1)
    order = np.argsort(scores_K, kind="stable")[: min(selected, n - byzantine)]
    return [given[i] for i in sorted(order)]


def write_group_mean(path: Path, mean: Mapping[str, Array], layout: Layout) -> None:
    """Write a group's mean update (from `weighted_mean` or `unflatten`) for `combined_groups`."""
    write_file(path, mean, _wide(layout))


def combined_groups(means: Mapping[int, Path], layout: Layout, strategy: Strategy) -> dict[str, Array]:
    """Combine groups' means, by group number, with a strategy's rule and equal weights. layout: of an update."""
    given = [Contribution(client=f"{n:06}", path=path, weight=1.0) for n, path in means.items()]
    return combined(given, _wide(layout), strategy)


def _wide(layout: Layout) -> Layout:
    """A mean's layout: values added up in float64 stay in float64."""
    return Layout(tuple(TensorSpec(t.name, "F64" if t.dtype in FLOATS else "I64", t.shape) for t in layout.tensors))


def _side_by_side(given: Sequence[Contribution], layout: Layout) -> Iterator[tuple[str, slice, Array]]:
    """Yield parts of all tensors in order: (name, part, (K, P) its values in each update, float64 or int64).

    The values may be modified, and are valid until the next iteration.
    """
    for update in given:
        check_file(update.path, layout)
    floats = {t.name for t in layout.tensors if t.dtype in FLOATS}
    chunk = min(CHUNK, max(1, VALUES // len(given)))
    rows = {kind: np.empty((len(given), chunk), kind) for kind in (np.float64, np.int64)}
    with Files([update.path for update in given], layout) as files:
        for name, part, i, values in files.parts(chunk):
            rows_KP = rows[np.float64 if name in floats else np.int64][:, : values.size]
            rows_KP[i] = values
            if i == len(given) - 1:
                yield name, part, rows_KP
