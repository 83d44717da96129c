"""Lets a site's training rows change by at least `min_people` at a time, by leaving some of them out.

If one patient is added between two trainings, the difference between their sums is nearly that patient's gradient, from
any model. So new rows wait until there are five. A withdrawn row goes at once, and takes four others with it.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from murmur.protocol.row_hashes import Rows, surplus


def rows_to_leave_out(rows: Rows, earlier_sets: Sequence[Rows], min_people: int) -> list[int]:
    """Return the places of the rows without which they equal an earlier set, or differ enough from all of them.

    Rows that a close set lacks go first, and then the others. Both go in the order of their hashes, which is fixed and
    secret. So the same data gives the same rows again.
    """
    distances = [_changed_rows(rows, earlier) for earlier in earlier_sets]
    if 0 in distances or min(distances, default=min_people) >= min_people:
        return []

    closest = earlier_sets[int(np.argmin(distances))]
    is_new = surplus(rows.hashes, closest.hashes)
    order: list[int] = np.lexsort((rows.hashes, ~is_new)).tolist()
    for count in range(1, len(order)):
        # Each row that goes brings an earlier set at most one nearer.
        candidates = (earlier for earlier, far in zip(earlier_sets, distances, strict=True) if far - count < min_people)
        remaining = rows.without(order[:count])
        nearest = min(_changed_rows(remaining, earlier) for earlier in candidates)
        if not 0 < nearest < min_people:
            return sorted(order[:count])
    return []  # so few rows are refused anyway


def _changed_rows(rows: Rows, earlier: Rows) -> int:
    """Return how many rows were added, removed or edited. An edit counts once."""
    added = int(surplus(rows.hashes, earlier.hashes).sum())
    removed = added + len(earlier.hashes) - len(rows.hashes)
    return max(added, removed)
