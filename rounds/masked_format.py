"""Chooses the number format of a masked round, for the coordinator and for simulations."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from murmur.privacy.fixed_point import weight_bound
from murmur.privacy.scaled import fits_scaled_ring
from murmur.privacy.terms import may_widen
from murmur.protocol.messages import Kind
from murmur.protocol.recipe import Recipe

# `SecureTerms.widening` by the number of a group, which is 0 without groups. Each has its own, because one poisoned
# update could otherwise widen the ranges until all others round to zero.
WideningByGroup = dict[int, dict[str, int]]


def widening_from_json(stored: Mapping[str, dict[str, int]] | None) -> WideningByGroup:
    return {int(group): widening for group, widening in (stored or {}).items()}


class PreviousSum(NamedTuple):
    """What a masked sum has shown, from which the next round's format follows.

    Attributes:
        weight: The total weight of its updates; 0 means unknown.
        clients: The clients that sent them.
        shifts: The scale of each tensor, if the next round may be scaled.
    """

    weight: int
    clients: tuple[str, ...]
    shifts: tuple[int, ...] = ()


# For round 1, and for an attempt whose format must hold any sum: a second one must not fail for the same reason as the
# first, and a late update may weigh more than all others.
UNKNOWN_SUM = PreviousSum(0, ())


class MaskedFormat(NamedTuple):
    """How a round's updates become integers.

    Attributes:
        total_weight: The bound on the sum of the weights; 0 if only `max_weight` bounds each of them.
        wide: Whether the ring has 48 bits, because no sum of weights is known.
        shifts: The scale of each tensor if the ring has 16 bits; otherwise empty.
    """

    total_weight: int = 0
    wide: bool = False
    shifts: tuple[int, ...] = ()


def choose_format(recipe: Recipe, kind: Kind, cohort: Sequence[str], previous: PreviousSum) -> MaskedFormat:
    """Return the format that keeps a round's sum precise and free of overflow."""
    if kind is not Kind.TRAIN:
        return MaskedFormat()

    shifts = previous.shifts if fits_scaled_ring(len(cohort)) else ()
    if not previous.weight:
        return MaskedFormat(wide=may_widen(recipe), shifts=shifts)

    total_weight = 0
    if recipe.bounds_total_weight:
        total_weight = weight_bound(previous.weight, previous.clients, cohort, recipe.strategy.weight_cap)
    return MaskedFormat(total_weight=total_weight, shifts=shifts)
