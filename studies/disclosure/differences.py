"""How far the row sets of an analysis are from earlier ones and from each other, over all sites together.

If two results are sums over nearly the same people, subtracting them describes the few who differ.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import ENOUGH_PEOPLE, FEWEST_SITES
from murmur.studies.design import Array

from .cells import Counts

# S = row sets of the analysis

SLOTS = 1024  # for earlier row sets; the analysis' own sets take the S slots after them


class _Difference(NamedTuple):
    """The numbers that a site sends about two row sets, in the order of the last axis of `compare`."""

    people: int  # who differ between the sets
    sites: int  # 1 if anyone differs
    emptied_sites: int  # 1 if one set lacks nearly all people of the other, so the difference is the site's totals
    other_people: int  # the people who differ, unless the site is emptied


def shape_for(set_count: int) -> tuple[int, int, int]:
    """Return the shape of what `compare` returns for this number of row sets."""
    return set_count, SLOTS + set_count, len(_Difference._fields)


def compare(sets: Sequence[Array], earlier: Mapping[int, Array], fewest_for_totals: float) -> Tensor:
    """Compare each of a site's row sets with those of earlier analyses, and with the sets before it in this one.

    Args:
        sets: The members of each row set of this analysis.
        earlier: The members of the sets that the site has answered for, by label.
        fewest_for_totals: A difference of fewer people than this does not count as the site's totals.

    Returns:
        (S, SLOTS + S, 4): a `_Difference` for each set and slot, or zeros if the slot is not compared.

    Raises:
        OperatorError: The site remembers more sets than there are slots.
    """
    if len(earlier) > SLOTS:
        message = f"this site has answered for {SLOTS} different sets of people: publish the study under a new name"
        # `without_data` marks the message as free of the site's data, so that the coordinator may see it.
        raise OperatorError(message).without_data()

    # A set takes the first free slot from its label on, so that sites agree even if one has missed a run.
    sets_by_slot: dict[int, Array] = {}
    for label, earlier_set in earlier.items():
        slot = label % SLOTS
        while slot in sets_by_slot:
            slot = (slot + 1) % SLOTS
        sets_by_slot[slot] = earlier_set

    differences = np.zeros(shape_for(len(sets)))
    for index, row_set in enumerate(sets):
        for slot, other_set in sets_by_slot.items():
            differences[index, slot] = _difference(row_set, other_set, fewest_for_totals)
        sets_by_slot[SLOTS + index] = row_set
    return torch.from_numpy(differences)


def find_usable_and_near(differences: Tensor, sets: Counts) -> tuple[Tensor, Tensor]:
    """Decide which row sets can be used, and which of those differ from another set by too few people.

    A set can't be used if few sites have it, or if its difference to another is the totals of one or two sites. The
    first set is the whole table, which only serves for comparison.

    Args:
        differences: (S, SLOTS + S, 4) the sum of `compare` over all sites.
        sets: The counts of the row sets.

    Returns:
        The (S,) masks of the usable sets and of the near ones.
    """
    people, sites, emptied_sites, other_people = differences.unbind(2)
    few_sites_emptied = (emptied_sites > 0) & (emptied_sites < FEWEST_SITES)
    little_else_differs = (sites < FEWEST_SITES) | (other_people < sets.limit)
    reveals_totals = few_sites_emptied & little_else_differs
    differs_by_few = (people > 0) & (people < sets.limit)

    # These masks are by slot. All earlier sets count as used.
    set_count, slot_count = people.shape
    used = torch.ones(slot_count, dtype=torch.bool)
    near = torch.zeros(slot_count, dtype=torch.bool)
    for index in range(1, set_count):
        slot = SLOTS + index
        # `widespread`: enough people for a sum, even without those of any two sites.
        used[slot] = sets.widespread[index] & ~(reveals_totals[index] & used).any()
        settled = used & ~near  # padding will change the near sets, so they are not compared
        near[slot] = used[slot] & (differs_by_few[index] & settled).any()
    return used[SLOTS:], near[SLOTS:]


def find_near_within(differences: Tensor, sets: Counts) -> Tensor:
    """Return the (S,) mask of the row sets that would be near even if there were no earlier analyses."""
    within = differences.clone()
    within[:, :SLOTS] = 0
    _used, near = find_usable_and_near(within, sets)
    return near


def padding_shares(level: Tensor, sets: Counts) -> Tensor:
    """Return the (S,) share of people to leave out of each row set at its level of padding.

    Level 1 is expected to leave out `sets.limit` people, and each further level half as many more. Sites receive the
    share, so it must not reveal the size of the set before padding: the size is rounded to a power of √2.
    """
    log_size = sets.people.clamp(min=1).log2()
    rounded_size = 2 ** ((2 * log_size).round() / 2)
    return (level > 0) * (level + 1) / 2 * sets.limit / rounded_size


def _difference(row_set: Array, other_set: Array, fewest_for_totals: float) -> _Difference:
    smaller_size, larger_size = sorted((len(row_set), len(other_set)))
    people = larger_size - len(np.intersect1d(row_set, other_set, assume_unique=True))
    emptied = smaller_size < min(ENOUGH_PEOPLE, people) and people >= fewest_for_totals
    return _Difference(people, sites=people > 0, emptied_sites=emptied, other_people=0 if emptied else people)
