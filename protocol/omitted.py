"""The examples that a site's task has left out or cut, and how a site rounds their numbers before it sends them."""

import math

from .messages import Count, Message

SMALLEST_STEP = 10  # examples; a larger minimum cell size replaces it
MOST_STEPS = 100  # beyond that the step grows, so that a task that cuts every example does not reveal the site's size


class Omitted(Message):
    """The examples of all splits that a task has left out, and those of which it uses only a part.

    An agent sends these numbers rounded up, before its first update of a run, unless both are 0.
    """

    left_out: Count = 0
    cut: Count = 0

    def rounded_up(self, min_people: int) -> Omitted:
        """Return the numbers that may leave a site with this minimum cell size."""
        return Omitted(left_out=_round_up(self.left_out, min_people), cut=_round_up(self.cut, min_people))


def _round_up(count: int, min_people: int) -> int:
    step = max(SMALLEST_STEP, min_people)
    while count > MOST_STEPS * step:
        step *= 10
    return step * math.ceil(count / step)
