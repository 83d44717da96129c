"""Whether a result by site, together with earlier ones, would describe a few of one site's people.

North has one minor, and south has 30. Tables of everyone and of adults differ by 31 people, but north's two columns
differ by one. Withholding north does not help, because the total minus the other sites gives it back. So each site,
also a silent one, compares its own rows, and if any is *near*, no site is named.

Each column is compared by itself: ten people may differ between two results, of whom only one has a weight.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

from murmur.protocol.studies import ENOUGH_PEOPLE
from murmur.studies.design import Array

from .cells import SiteData
from .memory import PEOPLE, ROW_IDS, Memory, NamedSum, Snapshot, members

# N = rows, R = results, G = groups of rows that are in the same results

ROW_COUNT = ""  # instead of a column's name, for the number of rows


class NamedRows(NamedTuple):
    """The (N,) mask of the rows over which a result by site sums a column, and the name of their pooled row set."""

    column: str
    row_set: str
    mask: Array


def named_sum(rows: NamedRows, label: int, snapshot: Snapshot, data: SiteData) -> NamedSum:
    """Return these rows as the site remembers them. A row whose value is edited later counts as another row."""
    value_ids_N = snapshot[ROW_IDS]
    if rows.column != ROW_COUNT:
        value_ids_N = value_ids_N ^ data.columns[rows.column].astype(np.float64).view(np.uint64)

    _, first_rows = np.unique(snapshot[PEOPLE], return_index=True)
    person_ids_N = snapshot[ROW_IDS][first_rows][snapshot[PEOPLE]]
    entries = np.column_stack([value_ids_N, person_ids_N])[rows.mask]
    return NamedSum(rows.column, label, entries[entries[:, 0].argsort()])


def is_near(new: NamedSum, memory: Memory, limit: int, *, is_silent: bool) -> bool:
    """Return whether adding and subtracting this sum and earlier ones can leave a few people, or a silent site."""
    earlier = memory.other_named_sums(new)
    if not earlier:
        return False

    # Within one result, a second site covers a site with too few people. A result on other rows can reveal the cover.
    all_sums = [*earlier, new.entries]
    people_R = [len(np.unique(entries[:, 1])) for entries in all_sums]
    if any(0 < people < limit for people in people_R):
        return True
    # A children's hospital is all that the unnamed sites lose between everyone and the adults.
    if is_silent and min(people_R) < ENOUGH_PEOPLE <= max(people_R):
        return True

    membership_RG, people_G = _groups(all_sums)
    is_large_G = people_G >= limit
    return _small_combinations(membership_RG, is_large_G) > _small_combinations(membership_RG[:-1], is_large_G)


def selects_few(all_rows: Iterable[NamedRows], data: SiteData, limit: int) -> bool:
    """Return whether a question selects only a few of a site's people, which would make all later results near."""
    selections = (rows.mask for rows in all_rows if rows.column == ROW_COUNT and not rows.mask.all())
    return any(0 < len(np.unique(data.people[mask])) < limit for mask in selections)


def is_near_older_format(all_rows: Iterable[NamedRows], snapshot: Snapshot, memory: Memory, limit: int) -> bool:
    """Return whether any of these rows differ by too few people from those of a result by site of Murmur 0.4.0."""
    older_sets = memory.older_named_sets()
    for rows in all_rows if older_sets else ():
        new_set = members(snapshot, rows.mask)
        for older_set in older_sets:
            # A person with other rows in the two sets counts twice in their difference, so each side is counted alone.
            people = max(len(np.setdiff1d(new_set, older_set)), len(np.setdiff1d(older_set, new_set)))
            if 0 < people < limit:
                return True
    return False


def _groups(sums: Sequence[Array]) -> tuple[Array, Array]:
    """Group the rows by the sums that have them. Return the (R, G) mask of each sum's groups, and their (G,) people."""
    entries = np.concatenate(sums)
    value_ids_N, first_entries = np.unique(entries[:, 0], return_index=True)
    _, people_N = np.unique(entries[first_entries, 1], return_inverse=True)

    membership_RN = np.stack([np.isin(value_ids_N, of_sum[:, 0]) for of_sum in sums])
    membership_RG, groups_N = np.unique(membership_RN, axis=1, return_inverse=True)
    groups_of_people = np.unique(np.column_stack([groups_N, people_N]), axis=0)[:, 0]
    return membership_RG, np.bincount(groups_of_people)


def _small_combinations(membership_RG: Array, is_large_G: Array) -> int:
    """Return the number of independent combinations of these sums in which only the large groups cancel."""
    return _rank(membership_RG) - _rank(membership_RG[:, is_large_G])


def _rank(mask: Array) -> int:
    return int(np.linalg.matrix_rank(mask.astype(np.float64))) if mask.size else 0
