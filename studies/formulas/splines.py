"""Cubic splines that are linear beyond their outer knots, in two bases that fit the same curve."""

import math
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import Node

from .arguments import bind_arguments, rising_numbers
from .variables import Array

# N = rows, B = B-splines

SPLINE_FUNCTIONS = ("spline", "ns")
_DEGREE = 3


class Spline(NamedTuple):
    """A spline's knots, including the outer ones, and its basis: Harrell's, or else that of R's `ns`."""

    knots: tuple[float, ...]
    has_r_basis: bool = False

    @property
    def piece_count(self) -> int:
        """The number of its basis functions."""
        return len(self.knots) - 1

    def is_line(self, piece: int) -> bool:
        """Return whether a basis function is the number itself. R's basis has no such function."""
        return piece == 0 and not self.has_r_basis

    def values(self, piece: int, numbers_N: Array) -> Array:
        """Return the (N,) values of a basis function. Missing values stay NaN."""
        if self.is_line(piece):
            return numbers_N
        if self.has_r_basis:
            return _natural_piece(self.knots, piece, numbers_N)
        return _restricted_piece(self.knots, piece, numbers_N)


def read_spline(call: Node) -> tuple[Node, Spline]:
    """Return the number and the spline in a call of `spline` or `ns`, or raise OperatorError."""
    arguments = bind_arguments(call)
    x = arguments["x"]
    if call.value == "spline":
        knots = rising_numbers(arguments["knots"], min_count=3)
    elif [part.key for part in arguments.values()][1:] == ["knots", "Boundary.knots"]:
        low, *upper_knots = rising_numbers(arguments["Boundary.knots"], min_count=2)
        knots = [low, *rising_numbers(arguments["knots"], min_count=1), *upper_knots]
        if len(upper_knots) > 1 or any(earlier >= later for earlier, later in pairwise(knots)):
            raise OperatorError(f"{call.source} needs two boundary knots, with the other knots between them")
    else:
        raise OperatorError(
            f"{call.source}: R takes knots from the pooled values, which no site has. Write ns({x.source}, knots = "
            "c(…), Boundary.knots = c(LOW, HIGH)) with your own knots. `murmur study stats` shows the quartiles"
        )

    if not all(map(math.isfinite, knots)):
        raise OperatorError(f"{call.source} needs finite knots")
    return x, Spline(tuple(knots), has_r_basis=call.value == "ns")


def _restricted_piece(knots: tuple[float, ...], piece: int, numbers_N: Array) -> Array:
    """Return a cubic piece, divided by the squared distance between the outer knots so that it has the number's unit.

    Source: Harrell 2015, "Regression Modeling Strategies", section 2.4.5.
    """

    def cube_beyond(knot: float) -> Array:
        return np.maximum(numbers_N - knot, 0) ** 3

    knot = knots[piece - 1]
    second_last, last = knots[-2:]
    # Beyond the last knot, `tail` cancels the cubic and the quadratic part.
    tail = cube_beyond(second_last) * (last - knot) - cube_beyond(last) * (second_last - knot)
    tail = tail / (last - second_last)
    return (cube_beyond(knot) - tail) / (last - knots[0]) ** 2


def _natural_piece(knots: tuple[float, ...], piece: int, numbers_N: Array) -> Array:
    """Return a column of R's `ns`: a combination of B-splines that has no curvature at the outer knots."""
    from scipy.interpolate import BSpline  # slow to import

    low, *_, high = knots
    repeated_knots = np.pad(knots, _DEGREE, mode="edge")
    without_first = np.eye(len(knots) + 2)[:, 1:]  # the intercept replaces the first B-spline
    b_splines = BSpline(repeated_knots, without_first, _DEGREE)

    # All but the first two columns of Q are orthogonal to the two curvatures.
    curvatures_B2 = b_splines([low, high], nu=2).T
    q_BB, _ = np.linalg.qr(curvatures_B2, mode="complete")

    inside_N = numbers_N.clip(low, high)
    beyond_N1 = (numbers_N - inside_N)[:, None]
    values_NB = b_splines(inside_N) + beyond_N1 * b_splines(inside_N, nu=1)
    return values_NB @ q_BB[:, 2 + piece]
