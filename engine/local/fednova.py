"""FedNova at a site: the update is divided by the effective number of steps, so that long trainings don't dominate.

K steps of SGD add up to lr * G a, where a has one weight for each gradient in G. The update is divided by the sum of a,
which is K without momentum.

Source: Wang et al. 2020, "Tackling the Objective Inconsistency Problem in Heterogeneous Federated Optimization",
section 4 and appendix C, arXiv:2007.07481.
"""

from murmur.protocol.recipes.training import Train

from .rule import LocalOutcome, LocalRule


class Normalized(LocalRule):
    """Leaves the gradients as they are, and scales the update."""

    def __init__(self, train: Train) -> None:
        super().__init__()
        self._train = train

    def finish(self, steps: int) -> LocalOutcome:
        effective = effective_steps(steps, self._train)
        return LocalOutcome(scale=1 / effective if effective else 1.0, effective_steps=effective)


def effective_steps(steps: int, train: Train) -> float:
    """Return how far SGD moves in this many steps if every gradient and the learning rate are 1.

    This is the sum of FedNova's vector a. Without momentum, it equals the number of steps.
    """
    options = train.optimizer_options
    momentum = float(options.get("momentum", 0))
    undampened_share = 1 - float(options.get("dampening", 0))
    nesterov = bool(options.get("nesterov", False))
    if not momentum:
        return float(steps)

    velocity = 0.0
    total = 0.0
    for step in range(steps):
        gradient = undampened_share if step else 1  # torch does not dampen the first gradient
        velocity = momentum * velocity + gradient
        total += (1 + momentum * velocity) if nesterov else velocity
    return total
