"""SCAFFOLD under masks: a site sends one vector, from which the server computes both the model's step and c.

In the paper, a site sends its update, and also that update divided by its number of steps K. The difference of the two
sums cancels all sites with equally many steps. Here, a site sends only the second:

    sent             u_i  =  update / (K lr)
    at the site      c_i' =  c_i - c - u_i                  as in the paper
    at the server    c'   =  c + share * (-c - mean u)      as in the paper; see `aggregation/scaffold.py`
                     x'   =  x + mean u * lr * the sites' mean K

With equal steps, x' is the paper's too. Every round weighs the sites alike, so two rounds can't take the place of the
two sums.
"""

from collections.abc import Mapping

from torch import Tensor

from murmur.protocol.controls import CONTROL
from murmur.protocol.methods import Method

from .fednova import effective_steps
from .rule import LocalOutcome
from .scaffold import ControlVariates


def variates_class(method: Method) -> type[ControlVariates]:
    """Return the class of a site's control variates for this form of SCAFFOLD."""
    return DerivedVariates if method.derives_controls else ControlVariates


class DerivedVariates(ControlVariates):
    """The control variates of a site that doesn't send them."""

    def after(self, changes: Mapping[str, Tensor], steps: int) -> LocalOutcome:
        distance = effective_steps(steps, self._train) * self._train.lr
        scale = 1 / distance if distance else 1.0  # without a step, the update is zero

        kept = dict(self._own)
        for name, change in changes.items():
            sent = change * scale
            kept[CONTROL + name] = -sent - self.offset(name)
        return LocalOutcome(local_state=kept, scale=scale, effective_steps=distance / self._round_lr)
