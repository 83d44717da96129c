"""Sums with all digits of a float64: sites send the whole part and the fraction of each value separately.

One masked number has 51 bits. That is too few for a column whose values fill a small part of its range.
"""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from murmur import Sent, Tensors

FRACTION = "fraction/"


def declare(shapes: Mapping[str, tuple[int, ...]], most: float) -> dict[str, Sent]:
    """For `Algorithm.sends`. most: a bound on the values at one site."""
    whole = {name: Sent(shape, most) for name, shape in shapes.items()}
    return whole | {FRACTION + name: Sent(shape, 1.0) for name, shape in shapes.items()}


def split(**values: Tensor) -> Tensors:
    """What a site sends for these values."""
    whole = {name: value.round() for name, value in values.items()}
    return Tensors(whole | {FRACTION + name: value - whole[name] for name, value in values.items()})


def join(total: Tensors) -> Tensors:
    """The sums over all sites, with the two parts of each added."""
    whole = {name: value for name, value in total.items() if not name.startswith(FRACTION)}
    return Tensors({name: value + total.get(FRACTION + name, 0) for name, value in whole.items()})
