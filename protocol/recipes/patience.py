"""A trainer's patience for early stopping, which counts its own evaluations, as rounds."""

import math

from pydantic import Field

from .base import Section


class Patience(Section):
    """How long a trainer goes on without a better model. Only Murmur writes it."""

    evaluations: int = Field(ge=1, le=10_000, description="Each counts as a round, if nothing else is known")
    length: float = Field(default=0.0, ge=0, le=1e12, description="The same time in its epochs or steps, or 0")
    examples: int = Field(default=0, ge=0, lt=1 << 63, description="The same time in examples, or 0")

    def in_rounds(self, *, per_round: int, rounds_per_epoch: int, pooled_examples: int = 0) -> int:
        """`per_round` is the number of the loop's epochs or steps in a round, if those are not divided."""
        length = self.length or (self.examples / pooled_examples if pooled_examples else 0)
        if not length:
            return self.evaluations
        return min(math.ceil(length * rounds_per_epoch / per_round), 1_000_000)
