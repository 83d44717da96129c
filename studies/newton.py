"""Newton's method at the server: the next weights from the summed likelihood of the current ones."""

from __future__ import annotations

from enum import Enum, auto

import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError

from .likelihood import Likelihood

# Bounds of the Newton decrement: the squared distance to the estimate, in standard errors.
CONVERGED = 1e-16
ROUNDED = 1e-10  # if it no longer shrinks, rounding errors are the cause
NEAR = 1e-4  # from here, each step squares it, unless the estimate is infinite
SLOW = 0.2  # ratio of two decrements; it is 1 / e on the way to infinity

MOST_STEPS = 40
NOISE = 1e-6  # relative rise of the deviance that does not count
SHORTER = 0.25  # factor for a step that was too long


class Verdict(Enum):
    CONTINUE = auto()
    CONVERGED = auto()
    INFINITE = auto()


class Newton:
    """state: keeps the last accepted weights, their deviance and decrement, and the step from them, between rounds."""

    def __init__(self, state: dict[str, Tensor]) -> None:
        self._state = state

    @property
    def move(self) -> Tensor:
        """The latest step. After the verdict INFINITE, it points in the direction that has no estimate."""
        return self._state["move"]

    @property
    def weights(self) -> Tensor:
        """The weights to try next, or the estimate."""
        return self._state["weights"] + self.move

    def step(self, weights: Tensor, summed: Likelihood, dispersion: float) -> Verdict:
        """Take a step from these weights, or shorten the one that led to them if they fit worse than the last.

        dispersion: the variance of the residuals in a linear regression, otherwise 1.
        """
        state = self._state
        deviance = summed.deviance
        if summed.extreme and "move" not in state:
            raise OperatorError("the offset is too large: it is usually a logarithm, as in offset(log(days))")
        if summed.extreme or deviance > state.get("deviance", torch.inf) + NOISE * (1 + deviance):
            state["move"] = self.move * SHORTER
            return Verdict.CONTINUE
        move, singular = torch.linalg.solve_ex(summed.information, summed.score)
        if singular:
            state.setdefault("move", summed.score)
            return Verdict.INFINITE
        decrement = summed.score @ move / dispersion
        stalled = decrement > SLOW * state.get("decrement", torch.inf)
        state.update(weights=weights, deviance=deviance, decrement=decrement, move=move)
        if abs(decrement) <= (ROUNDED if stalled else CONVERGED):
            return Verdict.CONVERGED
        return Verdict.INFINITE if decrement < 0 or (stalled and decrement <= NEAR) else Verdict.CONTINUE
