"""Keeps the batches of a masked training from setting a few rows apart.

With 100 rows and `drop_last`, batches of 33 and of 50 would give sums that differ by one patient. So such an epoch
swaps a whole group of its rows for others.
"""

from collections.abc import Sequence

from torch import Tensor

from murmur.protocol.recipes.training import Train

from ..compute.randomness import derive_seed
from .shuffling import permutation


def seed_of_order(seed: int, train: Train, min_rows: int) -> int:
    """Let passes that end early take their own rows. Or else a step of 5 rows and one of 6 would differ by one."""
    if min_rows and (train.steps or train.drop_last):
        return derive_seed("part", seed, train.batch_size, train.steps)
    return seed


def sets_few_apart(rows: int, batch_size: int, *, drops_last: bool, min_rows: int) -> bool:
    """Return whether an epoch drops a few rows, or if only a few count once or twice after its last batch is filled."""
    batches, rest = divmod(rows, batch_size)
    if not batches or not 0 < rest < min_rows:
        return False
    twice = batch_size - rest
    return drops_last or min(twice, rows - twice) < min_rows


def with_swapped_rows[Row](first: Sequence[Row], second: Sequence[Row], min_rows: int, seed: int) -> list[Row]:
    """Return an epoch's first batch with a group of its rows replaced by rows of the second, or else by its own."""
    places: list[int] = permutation(len(first), derive_seed("swap", seed, len(first))).tolist()
    replacements = [first[place] for place in places[min_rows:]] if len(second) < min_rows else second
    swapped = dict(zip(places[:min_rows], replacements, strict=False))
    return [swapped.get(place, row) for place, row in enumerate(first)]


def swapped_tensor(first: Tensor, second: Tensor, min_rows: int, seed: int) -> Tensor:
    return first.new_tensor(with_swapped_rows(first.tolist(), second.tolist(), min_rows, seed))
