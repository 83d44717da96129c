"""How far the row sets of an analysis are from earlier ones and from each other, over all sites together."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import ENOUGH_PEOPLE, FEWEST_SITES
from murmur.studies.design import Array

from .cells import Counts

# S = row sets of the analysis

SLOTS = 1024  # earlier row sets


def compare(sets: Sequence[Array], earlier: Mapping[int, Array], whole_site: float) -> Tensor:
    """(S, SLOTS + S, 4): a site's part of the differences of each set to the earlier ones and to those before it.

    The four numbers: the people who differ, whether there are any, whether they are nearly all of the site's people,
    and their number if they are not. whole_site: fewer people don't count as a site's totals.
    """
    if len(earlier) > SLOTS:
        message = f"this site has answered for {SLOTS} different sets of people: publish the study under a new name"
        raise OperatorError(message).without_data()
    slots: dict[int, Array] = {}
    for label, other in earlier.items():  # by label, so that sites agree even if one has missed a run
        slots[next(at % SLOTS for at in range(label, label + SLOTS) if at % SLOTS not in slots)] = other
    differences = np.zeros((len(sets), SLOTS + len(sets), 4))
    for at, own in enumerate(sets):
        for slot, other in slots.items():
            fewer, more = sorted((len(own), len(other)))
            differ = more - len(np.intersect1d(own, other, assume_unique=True))
            emptied = fewer < min(ENOUGH_PEOPLE, differ) and differ >= whole_site
            differences[at, slot] = differ, differ > 0, emptied, differ * (not emptied)
        slots[SLOTS + at] = own
    return torch.from_numpy(differences)


def judge(differences: Tensor, sets: Counts) -> tuple[Tensor, Tensor]:
    """(S,) each: the sets that can be used, and those of them that differ from another by too few people.

    A set can't be used if few sites have it, or if its difference to another is the totals of one or two sites. The
    first set is the whole table, which only serves for comparison.
    """
    people, sites, emptied, others = differences.unbind(2)
    totals = (emptied > 0) & (emptied < FEWEST_SITES) & ((sites < FEWEST_SITES) | (others < sets.limit))
    few = (people > 0) & (people < sets.limit)
    used = torch.ones(len(people[0]), dtype=torch.bool)
    near = torch.zeros(len(people[0]), dtype=torch.bool)
    for at in range(1, len(people)):
        used[SLOTS + at] = sets.widespread[at] & ~(totals[at] & used).any()
        near[SLOTS + at] = used[SLOTS + at] & (few[at] & used & ~near).any()  # padding will change the near ones
    return used[SLOTS:], near[SLOTS:]


def padding(level: Tensor, sets: Counts) -> Tensor:
    """(S,): the share of people to leave out. Level 1 expects `limit` of them, and each further one half as many more.

    Sites receive the share, so it must not reveal the size of the set before padding.
    """
    about = 2 ** ((2 * sets.people.clamp(min=1).log2()).round() / 2)
    return (level > 0) * (level + 1) / 2 * sets.limit / about
