"""A micro-batch: the part of a batch that one forward and backward pass computes."""

from collections.abc import Callable
from typing import Any, NamedTuple

from torch import Tensor

# Returns the sum over a micro-batch, not a mean, from output, target and the denominator if that is known.
Loss = Callable[[Any, Any, float | None], Tensor]


class MicroBatch(NamedTuple):
    """A micro-batch for one forward and backward pass.

    Attributes:
        inputs: The model's inputs.
        target: The loss's target.
        scale: The factor for its loss, a sum, before the backward pass: 1 / the denominator of the whole batch's loss.
        examples: The size of the micro-batch, which matters if it is padded.
        counted: How many of its first examples count. The rest are padding.
        denominator: The loss's denominator for this micro-batch, counted before the targets went to the device. If it
            is None, a criterion that needs it counts again, and waits for the device.
    """

    inputs: Any
    target: Any
    scale: float
    examples: int = 0
    counted: int = 0
    denominator: float | None = None
