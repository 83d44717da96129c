"""Selection of a round's clients."""

import random
from collections.abc import Iterable, Sequence


def select(ids: Iterable[str], size: int, *, seed: int, round: int, attempt: int) -> tuple[str, ...]:
    """Draw the cohort of one attempt: `size` of the ids, uniformly without replacement, in sorted order.

    A size of 0, or of at least the number of ids, takes all of them. The same ids, seed, round and attempt give the
    same cohort on any machine and for any order of ids: Python guarantees that `random.Random` is reproducible when
    seeded with a string.
    """
    return draw(sorted(set(ids)), size, seed=seed, round=round, attempt=attempt)


def draw(sorted_ids: Sequence[str], size: int, *, seed: int, round: int, attempt: int) -> tuple[str, ...]:
    """Draw a cohort like `select`, from ids that are already sorted and unique."""
    if size <= 0 or size >= len(sorted_ids):
        return tuple(sorted_ids)
    rng = random.Random(f"{seed}/{round}/{attempt}")
    return tuple(sorted(rng.sample(sorted_ids, size)))
