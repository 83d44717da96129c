"""Whether 16 bits are enough for the mean gradient of `auto`.

A tensor has one scale, which its largest value decides. Values far below one unit become rounding noise, which enters
each site's correction. Adam gives every parameter steps of the same size, so it then follows that noise. An example is
an embedding in which a padding token has a gradient a thousand times as large as the words'.
"""

from collections.abc import Mapping

import numpy as np

from murmur.privacy.fixed_point import tensor_views
from murmur.privacy.masks import Array
from murmur.protocol.controls import CONTROL

COARSE_UNITS = 1.5  # a smaller value is mostly noise. After a scaled round, all of these are one unit or zero.
MOST_COARSE = 0.85  # of a tensor's nonzero values. With skewed sites, we measured no loss below, and 10 points near 1.
_SAMPLE_VALUES = 2048  # of a tensor in each piece


class GradientSample:
    """The magnitudes of some values of each mean gradient, collected over the pieces of a mean."""

    def __init__(self, spans: Mapping[str, slice]) -> None:
        self._spans = {name: span for name, span in spans.items() if name.startswith(CONTROL)}
        self._magnitudes: dict[str, list[Array]] = {}

    def add(self, mean_P: Array, position: int) -> None:
        for name, values in tensor_views(mean_P, position, self._spans):
            stride = len(values) // _SAMPLE_VALUES | 1  # odd, so that it visits all columns of a matrix
            sample = values[::stride]
            self._magnitudes.setdefault(name, []).append(np.abs(sample[sample != 0]))

    def is_precise_with(self, units: Mapping[str, float]) -> bool:
        """Return whether no tensor has too many coarse values, with these units."""
        for name, parts in self._magnitudes.items():
            magnitudes = np.concatenate(parts)
            if np.count_nonzero(magnitudes < COARSE_UNITS * units[name]) > MOST_COARSE * len(magnitudes):
                return False
        return True
