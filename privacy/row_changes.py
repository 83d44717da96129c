"""Lets a site's training rows change by at least `min_people` at a time, by leaving some of them out.

If one patient is added between two trainings, the difference between their sums is nearly that patient's gradient, from
any model. So new rows wait until there are five. A withdrawn row goes at once, and takes four others with it.
"""

from collections.abc import Sequence

import numpy as np

from murmur.protocol.row_hashes import Rows, surplus


def rows_to_leave_out(rows: Rows, earlier_sets: Sequence[Rows], min_people: int) -> list[int]:
    """Return the places of the rows without which they equal an earlier set, or differ enough from all of them."""
    distances = [_changed_rows(rows, earlier) for earlier in earlier_sets]
    if 0 in distances or min(distances, default=min_people) >= min_people:
        return []

    # For each of the nearby sets, the rows that it lacks.
    nearby = [earlier for earlier, far in zip(earlier_sets, distances, strict=True) if far < 2 * min_people]
    is_lacking = np.array([surplus(rows.hashes, earlier.hashes) for earlier in nearby])
    of_subsets = [
        np.flatnonzero(lacks).tolist()
        for earlier, lacks in zip(nearby, is_lacking, strict=True)
        if len(earlier.hashes) + lacks.sum() == len(rows.hashes)
    ]
    if of_subsets:  # so the same data gives the same rows again
        return min(of_subsets, key=len)

    # New rows go first. Then go those of the most sets, because each adds to the difference from all of these. The
    # hashes give a secret order among equals.
    order: list[int] = np.lexsort((rows.hashes, is_lacking.sum(0), ~is_lacking.all(0))).tolist()
    count = 0
    for count in range(1, len(order)):
        candidates = (earlier for earlier, far in zip(earlier_sets, distances, strict=True) if far - count < min_people)
        remaining = rows.without(order[:count])
        if not 0 < min(_changed_rows(remaining, earlier) for earlier in candidates) < min_people:
            break
    return sorted(order[:count])  # if no choice differs enough, too few rows remain for a round


def _changed_rows(rows: Rows, earlier: Rows) -> int:
    """Return how many rows were added, removed or edited. An edit counts once."""
    added = int(surplus(rows.hashes, earlier.hashes).sum())
    removed = added + len(earlier.hashes) - len(rows.hashes)
    return max(added, removed)
