"""Random permutations, of which a short beginning costs the same for any length."""

import numpy as np
import torch
from torch import Tensor

SHORT_SHARE = 1 / 64  # of a permutation; up to here, computing only its beginning is faster
# Below this length, torch.randperm shuffles from the front with 32-bit numbers. Otherwise it has no lazy form.
TORCH_LIMIT = (2**32 - 1) // 20


def permutation(length: int, seed: int, needed: int = 0) -> Tensor:
    """Return a permutation of range(length) as int64, or only its first `needed` values if these are few.

    The values are those of torch.randperm with this seed, except for such a beginning of TORCH_LIMIT or more.
    """
    if not 0 < needed <= length * SHORT_SHARE:
        return torch.randperm(length, generator=torch.Generator().manual_seed(seed))

    if length < TORCH_LIMIT:  # the same Mersenne Twister as torch's
        draws = np.random.RandomState(seed % 2**32).randint(2**32, size=needed, dtype=np.uint32)
    else:
        draws = np.random.PCG64(seed).random_raw(needed)

    # The Fisher-Yates shuffle, which stores only the values that have moved.
    moved: dict[int, int] = {}
    values: list[int] = []
    for position, draw in enumerate(map(int, draws)):
        other = position + draw % (length - position)
        values.append(moved.get(other, other))
        moved[other] = moved.pop(position, position)
    return torch.tensor(values)
