"""How sites leave just enough people out of a row set, without anyone learning who or where they are.

Each person has a secret random number from 0 to 1 for each row set, called a *draw*. Sites leave out the people whose
draws are below a *share*. They count the draws of the remaining people in narrow intervals. From the sum of these
counts, the server finds the smallest share that leaves out as many more people as it needs.
"""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from murmur.studies.design import Array

from .memory import Memory

# N = rows, S = row sets of the analysis, L = possible shares

OCTAVES = 26  # the smallest share is about one person in 67 million
SHARES_PER_OCTAVE = 32  # so close together that the next share rarely leaves out two people at once
SHARES_L = 2.0 ** np.linspace(-OCTAVES, 0, OCTAVES * SHARES_PER_OCTAVE + 1)


def leave_out(memory: Memory, people: Array, sets: Sequence[Array], salts_S: Tensor, shares_S: Tensor) -> list[Array]:
    """Return a site's row sets without the people whose draws are below the set's share.

    Args:
        memory: The site's memory, whose secret decides the draws.
        people: (N,) the number of each row's person.
        sets: The (N,) mask of each row set.
        salts_S: The salt of each set's draws.
        shares_S: The share of each set, which is 0 if it is not padded.
    """
    padded_sets = [*sets]
    for index, share in enumerate(shares_S.tolist()):
        if share:
            person_stays = memory.draw(len(people), int(salts_S[index])) >= share
            padded_sets[index] = sets[index] & person_stays[people]
    return padded_sets


def count_draws(memory: Memory, people: Array, sets: Sequence[Array], salts_S: Tensor) -> Tensor:
    """Return (S, L): how many people of each row set a share leaves out, beyond those of the share before it."""
    counts: list[Array] = []
    for rows, salt in zip(sets, salts_S.tolist(), strict=True):
        draws = memory.draw(len(people), int(salt))[np.unique(people[rows])]
        first_share_above = np.searchsorted(SHARES_L, draws, side="right")
        counts.append(np.bincount(first_share_above, minlength=len(SHARES_L)))
    return torch.from_numpy(np.stack(counts)).double()


def raise_shares(shares_S: Tensor, people_S: Tensor, draws_SL: Tensor) -> Tensor:
    """Return the smallest shares that leave this many more people out of each row set.

    Args:
        shares_S: The shares so far.
        people_S: The number of further people to leave out.
        draws_SL: The sum of `count_draws` over all sites. If sites have not counted a set's draws, its share stays.
    """
    positions_S = torch.searchsorted(draws_SL.cumsum(1), people_S[:, None])[:, 0]
    raised_S = torch.from_numpy(SHARES_L)[positions_S.clamp(max=len(SHARES_L) - 1)]
    return torch.where((people_S > 0) & draws_SL.any(1), raised_S, shares_S)
