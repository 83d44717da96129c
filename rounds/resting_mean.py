"""Completes a mean update that lacks resting tensors, and finds those of the next round. See `protocol.resting`."""

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from murmur.aggregation.pieces import PIECE, pieces_of
from murmur.protocol.errors import BadUpdate
from murmur.protocol.memory import whole_model_need
from murmur.protocol.messages import WOKEN
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import Recipe
from murmur.protocol.resting import mask_of, resting_names, without_resting
from murmur.protocol.tensors import FLOATS, Layout

from .steps import Array, Mean


def may_rest(recipe: Recipe) -> bool:
    """Return whether a run's rounds may leave tensors out. Noise, late updates and other rules need all of them."""
    return whole_model_need(recipe) is None and recipe.dp.mode == "off" and not recipe.cohort.max_late


class RestingMean:
    """A round's mean with zeros for its resting tensors.

    Attributes:
        resting: The names of those.
    """

    def __init__(self, mean: Mean, mask: str, sent: Layout) -> None:
        """`sent` has all tensors of an update. Raises BadUpdate if a site has changed a resting one."""
        metrics = dict(mean.metrics)
        woken_sites, _ = metrics.pop(WOKEN, (0.0, 0.0))
        if woken_sites:
            raise BadUpdate(Why.TENSORS_WOKEN())

        self._mask = mask
        self._sent = sent
        self._changed = set[str]()
        self.resting = resting_names(mask, sent)
        self.mean = replace(mean, metrics=metrics, vector=mean.vector and self._whole_vector(mean.vector))

    @property
    def next_mask(self) -> str:
        """The mask of the next round, once the mean has been read."""
        return mask_of({spec.name for spec in self._sent.update().tensors} - self._changed, self._sent)

    def _whole_vector(self, vector: Iterator[Array]) -> Iterator[Array]:
        pieces = pieces_of(vector, without_resting(self._mask, self._sent).update(), PIECE)
        for spec in self._sent.update().tensors:
            for first in range(0, spec.numel, PIECE):
                if spec.name in self.resting:
                    dtype = self._sent.widest_float if spec.dtype in FLOATS else "i8"
                    yield np.zeros(min(PIECE, spec.numel - first), dtype)
                    continue

                values = next(pieces).values
                if spec.name not in self._changed and values.any():
                    self._changed.add(spec.name)
                yield values
        next(pieces, None)  # the sum checks itself after its last piece
