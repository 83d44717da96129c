"""Lets a site's rows change by at least `min_people` at a time, by leaving some of them out.

If one patient is added between two trainings, the difference between their sums is nearly that patient's gradient, from
any model. So new rows wait until there are five. A withdrawn row goes at once, and takes four others with it. Where the
people of the rows are known, all of these numbers count people.
"""

from collections.abc import Sequence

import numpy as np

from murmur.protocol.row_hashes import Hashes, Rows, surplus


def rows_to_leave_out(
    rows: Rows, earlier_sets: Sequence[Rows], min_people: int, *, of_task: Sequence[Rows] = ()
) -> list[int]:
    """Return the places of the rows without which they equal an earlier set, or differ enough from all of them.

    Args:
        of_task: The earlier sets that may have the same people with other hashes.
    """
    if _is_among(rows, (*earlier_sets, *of_task)):
        return []

    if left_out := _to_hide_changes(rows, earlier_sets, min_people):
        return left_out

    # A scaler that is not shared changes all rows with each new one, and some rows can only be counted. Then nobody
    # knows which are new, so the site leaves out that many more.
    gaps = [
        gap
        for earlier in of_task
        if 0 < (gap := _gap_in_size(rows, earlier)) < min_people
        and (not rows.content or not earlier.content or max(_changed_people(rows, earlier)) >= min_people)
    ]
    return rows_at_random(rows, min_people + max(gaps), earlier_sets, min_people) if gaps else []


def may_hide_a_correction(rows: Rows, of_task: Sequence[Rows]) -> bool:
    """Return whether other rows of the same number may differ by a single correction.

    With `fillna(mean)` or a scaler that is not shared, it changes the hashes of many rows, but hardly their gradients.
    """
    alike = _of_same_size(rows, of_task)
    return bool(rows.content and alike) and not _is_among(rows, alike)


def is_new_split(rows: Rows, of_task: Sequence[Rows], of_other_splits: Sequence[Rows], min_people: int) -> bool:
    """Return whether the rows differ from each set of their size by a group that has come from another split."""
    has_moved = np.isin(rows.hashes, np.concatenate([rows.hashes[:0], *(each.hashes for each in of_other_splits)]))
    groups = (rows.people[has_moved & surplus(rows.hashes, earlier.hashes)] for earlier in _of_same_size(rows, of_task))
    return all(len(np.unique(group)) >= min_people for group in groups)


def _of_same_size(rows: Rows, earlier_sets: Sequence[Rows]) -> list[Rows]:
    return [earlier for earlier in earlier_sets if earlier.examples == rows.examples and earlier.content]


def rows_at_random(rows: Rows, people: int, earlier_sets: Sequence[Rows], min_people: int) -> list[int]:
    """Return the places of so many people, and of those that must then go too. The same rows give the same people."""
    order = np.random.default_rng(int(rows.digest[-8:], 16) + rows.examples).permutation(np.unique(rows.people))
    left_out = np.flatnonzero(np.isin(rows.people, order[:people])).tolist()
    remaining = np.delete(np.arange(rows.examples), left_out)
    return sorted([*left_out, *remaining[_to_hide_changes(rows.without(left_out), earlier_sets, min_people)].tolist()])


def _is_among(rows: Rows, earlier_sets: Sequence[Rows]) -> bool:
    """Compare the sizes first, because each digest sorts all hashes."""
    return rows.digest in (earlier.digest for earlier in earlier_sets if earlier.examples == rows.examples)


def _to_hide_changes(rows: Rows, earlier_sets: Sequence[Rows], min_people: int) -> list[int]:
    earlier_sets = [earlier for earlier in earlier_sets if earlier.content and rows.content]
    distances = [max(_changed_people(rows, earlier)) for earlier in earlier_sets]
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
    order = np.lexsort((rows.people if rows.owners else rows.hashes, is_lacking.sum(0), ~is_lacking.all(0)))
    left_out: list[int] = []
    for count, end in enumerate(_first_rows_of_people(rows.people[order])[1:], 1):
        left_out = order[:end].tolist()
        candidates = (earlier for earlier, far in zip(earlier_sets, distances, strict=True) if far - count < min_people)
        remaining = rows.without(left_out)
        if not 0 < min(max(_changed_people(remaining, earlier)) for earlier in candidates) < min_people:
            return sorted(left_out)
    return sorted(left_out) or [*range(rows.examples)]  # no choice differs enough, so too few remain for a round


def _gap_in_size(rows: Rows, earlier: Rows) -> int:
    if rows.owners and earlier.owners:  # one person may bring any number of rows
        return abs(rows.count_people() - earlier.count_people()) or int(rows.examples != earlier.examples)
    return abs(rows.examples - earlier.examples)


def _changed_people(rows: Rows, earlier: Rows) -> tuple[int, int]:
    """Return how many people have rows that were added, and rows that were removed. An edit is both."""
    added = rows.people[surplus(rows.hashes, earlier.hashes)]
    if not rows.owners and not earlier.owners:
        return len(added), len(added) + earlier.examples - rows.examples
    removed = earlier.people[surplus(earlier.hashes, rows.hashes)]
    return len(np.unique(added)), len(np.unique(removed))


def _first_rows_of_people(people: Hashes) -> list[int]:
    return [0, *(np.flatnonzero(people[1:] != people[:-1]) + 1).tolist()]
