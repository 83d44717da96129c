"""Sums with all digits of a float64: sites send the whole part and the fraction of each value separately.

One masked number has 51 bits. That is too few for a column whose values fill a small part of its range.
"""

from collections.abc import Mapping

from torch import Tensor

from murmur import Sent, Tensors

FRACTION = "fraction/"  # the prefix of the tensors with the fractions


def declare(shapes: Mapping[str, tuple[int, ...]], most: float) -> dict[str, Sent]:
    """Return the declaration, for `Algorithm.sends`, of what `whole_and_fraction` makes of tensors with these shapes.

    Args:
        shapes: The shape of each tensor, by name.
        most: A bound on the magnitude of the values at one site.
    """
    whole_parts = {name: Sent(shape, most) for name, shape in shapes.items()}
    fractions = {FRACTION + name: Sent(shape, 1.0) for name, shape in shapes.items()}
    return whole_parts | fractions


def whole_and_fraction(**values: Tensor) -> Tensors:
    """Return what a site sends for these tensors: the nearest whole numbers, and the remaining fractions."""
    whole_parts = {name: value.round() for name, value in values.items()}
    fractions = {FRACTION + name: value - whole_parts[name] for name, value in values.items()}
    return Tensors(whole_parts | fractions)


def join(total: Tensors) -> Tensors:
    """Add the summed fractions to the summed whole parts. Tensors that were not split stay as they are."""
    whole_parts = {name: value for name, value in total.items() if not name.startswith(FRACTION)}
    return Tensors({name: value + total.get(FRACTION + name, 0) for name, value in whole_parts.items()})
