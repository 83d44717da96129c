"""How far the row sets of an analysis are from earlier ones and from each other, over all sites together.

If two results are sums over nearly the same people, subtracting them describes the few who differ.

A result by site lets the reader choose which sites to subtract. Suppose that east has no weights, and one patient
elsewhere has none. A model with weight then differs from the other sites' columns in Table 1 by this patient alone.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import ENOUGH_PEOPLE, MIN_SITES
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
    gaining_sites: int  # 1 if the other set has someone whom this one lacks
    fewest_people: int  # who differ, or who remain if a reader leaves this site out of a result by site


class _RowSet(NamedTuple):
    members: Array
    is_by_site: bool


def shape_for(set_count: int) -> tuple[int, int, int]:
    """Return the shape of what `compare` returns for this number of row sets."""
    return set_count, SLOTS + set_count, len(_Difference._fields)


def assign_slots(labels: Collection[int]) -> dict[int, int]:
    """Return the label of the earlier row set in each occupied slot.

    A set takes the first free slot from its label on, so that sites agree even if one has missed a run.

    Raises:
        OperatorError: The site remembers more sets than there are slots.
    """
    if len(labels) > SLOTS:
        message = f"this site has answered for {SLOTS} different sets of people: publish the study under a new name"
        # `without_data` marks the message as free of the site's data, so that the coordinator may see it.
        raise OperatorError(message).without_data()

    labels_by_slot: dict[int, int] = {}
    for label in sorted(labels):
        slot = label % SLOTS
        while slot in labels_by_slot:
            slot = (slot + 1) % SLOTS
        labels_by_slot[slot] = label
    return labels_by_slot


def compare(
    sets: Sequence[Array],
    earlier: Mapping[int, Array],
    min_people_for_totals: float,
    *,
    repeated_rows: bool,
    names_sites: bool = False,
    named_labels: Collection[int] = (),
) -> Tensor:
    """Compare each of a site's row sets with those of earlier analyses, and with the sets before it in this one.

    Args:
        sets: The members of each row set of this analysis.
        earlier: The members of the sets that the site has answered for, by label.
        min_people_for_totals: A difference of fewer people than this does not count as the site's totals.
        repeated_rows: Whether some of the site's people have several rows.
        names_sites: Whether this analysis asks for results by site.
        named_labels: The labels of the earlier sets that have such results.

    Returns:
        (S, SLOTS + S, 6): a `_Difference` for each set and slot, or zeros if the slot is not compared.

    Raises:
        OperatorError: The site remembers more sets than there are slots.
    """
    sets_by_slot = {
        slot: _RowSet(earlier[label], label in named_labels) for slot, label in assign_slots(earlier).items()
    }
    differences = np.zeros(shape_for(len(sets)))
    for index, members in enumerate(sets):
        row_set = _RowSet(members, names_sites)
        for slot, other_set in sets_by_slot.items():
            differences[index, slot] = _difference(
                row_set, other_set, min_people_for_totals, repeated_rows=repeated_rows
            )
        sets_by_slot[SLOTS + index] = row_set
    return torch.from_numpy(differences)


def find_usable_and_near(differences: Tensor, sets: Counts) -> tuple[Tensor, Tensor]:
    """Decide which row sets can be used, and from which other sets each of those differs by too few people.

    A set can't be used if few sites have it, or if its difference to another is the totals of one or two sites. The
    first set is the whole table, which only serves for comparison.

    Args:
        differences: (S, SLOTS + S, 6) the sum of `compare` over all sites.
        sets: The counts of the row sets.

    Returns:
        The (S,) mask of the usable sets, and the (S, SLOTS + S) mask of the slots that each of them is near.
    """
    _, sites, emptied_sites, other_people, *_ = differences.unbind(2)
    people = _smallest_difference(differences)
    few_sites_emptied = (emptied_sites > 0) & (emptied_sites < MIN_SITES)
    little_else_differs = (sites < MIN_SITES) | (other_people < sets.limit)
    reveals_totals = few_sites_emptied & little_else_differs
    differs_by_few = (people > 0) & (people < sets.limit)

    # These two masks are by slot. All earlier sets count as used.
    set_count, slot_count = people.shape
    used = torch.ones(slot_count, dtype=torch.bool)
    settled = used.clone()  # padding will change the near sets, so later ones are not compared with them
    near_slots = torch.zeros_like(differs_by_few)
    for index in range(1, set_count):
        slot = SLOTS + index
        used[slot] = sets.has_enough_people_for_sum[index] & ~(reveals_totals[index] & used).any()
        near_slots[index] = used[slot] & differs_by_few[index] & settled
        settled[slot] = used[slot] & ~near_slots[index].any()
    return used[SLOTS:], near_slots


def find_near_within(differences: Tensor, sets: Counts) -> Tensor:
    """Return the (S, SLOTS + S) mask of the slots that each row set would be near without earlier analyses."""
    within = differences.clone()
    within[:, :SLOTS] = 0
    _used, near_slots = find_usable_and_near(within, sets)
    return near_slots


def count_people_to_leave_out(differences: Tensor, near_slots: Tensor, limit: int) -> Tensor:
    """Return how many more people each row set must lose at least, before it can be near none of these slots.

    Each person changes a difference by at most one. It may grow to the limit. If the other set is a part of this one,
    the difference may also shrink to nothing, which is how a repeated question arrives at its first answer.
    """
    *_, gaining_sites, _ = differences.unbind(2)
    people = _smallest_difference(differences)
    until_far = limit - people
    until_far_or_equal = torch.where(gaining_sites > 0, until_far, until_far.minimum(people))
    return (until_far_or_equal * near_slots).amax(1)


def _smallest_difference(differences: Tensor) -> Tensor:
    """Return the fewest people that a reader can single out with each pair of row sets; 0 if the sets are equal."""
    people, *_, fewest_people = differences.unbind(2)
    return torch.where(fewest_people > 0, fewest_people, people)


def _difference(
    row_set: _RowSet, other_set: _RowSet, min_people_for_totals: float, *, repeated_rows: bool
) -> _Difference:
    size = len(row_set.members)
    other_size = len(other_set.members)
    common = len(np.intersect1d(row_set.members, other_set.members, assume_unique=True))
    only_here = size - common
    only_there = other_size - common
    larger_side = max(only_here, only_there)
    # A person who is in both sets with different rows counts on both sides.
    people = larger_side if repeated_rows else only_here + only_there

    fewest_people = people
    if row_set.is_by_site:
        fewest_people = min(fewest_people, other_size)
    if other_set.is_by_site:
        fewest_people = min(fewest_people, size)

    smaller_size = min(size, other_size)
    emptied = smaller_size < min(ENOUGH_PEOPLE, larger_side) and larger_side >= min_people_for_totals
    return _Difference(
        people,
        sites=people > 0,
        emptied_sites=emptied,
        other_people=0 if emptied else people,
        gaining_sites=only_there > 0,
        fewest_people=fewest_people,
    )
