"""Row sets that are the union of others, such as the total of Table 1 and its groups.

If padding left people out of a group but not out of the total, the total minus all groups would describe just these
people. Comparing the sets in pairs does not find that. So a total is *joined* to its groups: whoever is left out of one
is left out of the other, and the groups always add up to the total.
"""

from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from murmur.studies.design import Array

from .cells import Counts

# S = row sets of the analysis

Totals = Mapping[int, Sequence[int]]  # the index of each total among the row sets, and those of its groups


def find_joined(totals: Totals, sets: Counts, used_S: Tensor) -> Tensor:
    """Return the (S,) mask of the totals whose groups are all usable or empty.

    The other totals stay apart, because a small group would keep them near the remaining groups at any padding. The
    analysis must not publish their groups.
    """
    usable_or_empty_S = used_S | (sets.people == 0)
    joined_S = torch.zeros_like(used_S)
    for total, groups in totals.items():
        joined_S[total] = usable_or_empty_S[[*groups]].all()
    return joined_S


def choose_for_padding(totals: Totals, joined_S: Tensor, *, near_slots: Tensor, near_within: Tensor) -> Tensor:
    """Return the part of `near_slots` that padding addresses in this round.

    Padding one set changes those that are joined to it, so the order decides who is left out. A repeated question
    meets its own first answer among the earlier results, and should still leave out the same people. So the sets are
    first moved apart from each other, which does not depend on earlier results. In that stage, a total waits for its
    groups, whose padding may be enough. Afterwards, the groups wait for their total.

    Args:
        totals: The totals and their groups.
        joined_S: Whether each set is a joined total.
        near_slots: For each set, the mask of the other sets that it is near.
        near_within: The same for only the sets of this analysis, and the whole table.
    """
    is_first_stage = bool(near_within.any())
    chosen = (near_within if is_first_stage else near_slots).clone()
    for total, groups in totals.items():
        if joined_S[total] and chosen[total].any() and chosen[[*groups]].any():
            waiting = [total] if is_first_stage else [*groups]
            chosen[waiting] = False
    return chosen


def join(padded_sets: Sequence[Array], totals: Totals, joined_S: Tensor) -> list[Array]:
    """Return a site's padded row sets, in which each joined total has exactly the rows of its groups."""
    row_sets = [*padded_sets]
    for total, groups in totals.items():
        if joined_S[total]:
            for group in groups:
                row_sets[group] = row_sets[group] & row_sets[total]
            row_sets[total] = np.logical_or.reduce([row_sets[group] for group in groups])
    return row_sets
