"""Newton's method at the server: the next coefficients from the summed likelihood of the current ones."""

from enum import Enum, auto

import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError

from .likelihood import Likelihood

# Bounds on the Newton decrement, which is the squared distance to the estimate, in standard errors.
CONVERGED = 1e-16
CONVERGED_IF_STALLED = 1e-10  # if it no longer shrinks below this, rounding errors are the cause
NEAR = 1e-4  # from here, each step squares it, unless the estimate is infinite
STALLED_RATIO = 0.2  # of two successive decrements; the ratio is 1 / e on the way to infinity

MOST_STEPS = 40
DEVIANCE_NOISE = 1e-6  # relative rise of the deviance that does not count
BACKTRACKING = 0.25  # factor for a step that was too long


class Verdict(Enum):
    """What a step has shown. INFINITE means that there is no finite estimate, as when a term separates the outcomes."""

    CONTINUE = auto()
    CONVERGED = auto()
    INFINITE = auto()


class Newton:
    """Newton's method with backtracking, one step for each sum over the sites.

    Args:
        state: What the caller keeps between rounds; empty at first. It is updated in place with the last accepted
            coefficients (`weights`), their `deviance` and `decrement`, and the step from them (`move`).
    """

    def __init__(self, state: dict[str, Tensor]) -> None:
        self._state = state

    @property
    def move(self) -> Tensor:
        """The latest step. After the verdict INFINITE, it points in the direction that has no estimate."""
        return self._state["move"]

    @property
    def coefficients(self) -> Tensor:
        """The coefficients to try next, or the estimate after the verdict CONVERGED."""
        return self._state["weights"] + self.move

    def step(self, coefficients: Tensor, likelihood: Likelihood, dispersion: float) -> Verdict:
        """Take a step from these coefficients. If they fit worse than the last, shorten the step that led to them.

        Args:
            coefficients: The coefficients that the sites have just evaluated.
            likelihood: Their likelihood, summed over the sites.
            dispersion: What the decrement is divided by: the variance of the residuals in a linear regression,
                otherwise 1, or the mean weight of weighted rows.

        Raises:
            OperatorError: Predictions are extreme before the first step, which only an offset can cause.
        """
        state = self._state
        deviance = likelihood.deviance
        if likelihood.extreme and "move" not in state:
            raise OperatorError("the offset is too large: it is usually a logarithm, as in offset(log(days))")

        fits_worse = deviance > state.get("deviance", torch.inf) + DEVIANCE_NOISE * (1 + deviance)
        if likelihood.extreme or fits_worse:
            state["move"] = self.move * BACKTRACKING
            return Verdict.CONTINUE

        move, is_singular = torch.linalg.solve_ex(likelihood.information, likelihood.score)
        if is_singular:
            state.setdefault("move", likelihood.score)
            return Verdict.INFINITE

        decrement = likelihood.score @ move / dispersion
        stalled = decrement > STALLED_RATIO * state.get("decrement", torch.inf)
        state.update(weights=coefficients, deviance=deviance, decrement=decrement, move=move)

        tolerance = CONVERGED_IF_STALLED if stalled else CONVERGED
        if abs(decrement) <= tolerance:
            return Verdict.CONVERGED
        # A negative decrement means that the information matrix is no longer positive definite.
        if decrement < 0 or (stalled and decrement <= NEAR):
            return Verdict.INFINITE
        return Verdict.CONTINUE
