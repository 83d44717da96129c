"""The rules of late updates, which real rounds and simulated worlds share.

With `cohort.max_late`, a round closes without its slow sites, and they keep training. A site that has finished joins
the next round, and sends the update that it has instead of training.

    age = the round that an update counts in, minus the round that it was trained for
    on time = trained for the round that it counts in
"""

from __future__ import annotations

AGE_EXPONENT = 0.5
GRACE_SHARE = 0.5  # of the time until a round had enough updates; it waits this much longer for the others
MIN_GRACE_S = 1.0  # below this, sites differ by chance


def discount(age: int, exponent: float = AGE_EXPONENT) -> float:
    """Return the factor on an update of this age.

    Source: Nguyen et al. 2022, "Federated Learning with Buffered Asynchronous Aggregation", arXiv:2106.06639.
    """
    return (1 + age) ** -exponent


def needed_on_time(*, training: int, late: int, min_updates: int, needed_in_sum: int) -> int:
    """Return how many updates must be on time before a round closes without the rest.

    They are most of those that train, and enough for a sum by themselves, because only they have metrics.

    Args:
        training: The number of sites that were asked to train.
        late: The number of late updates in the round.
        min_updates: The recipe's minimum number of updates in a sum.
        needed_in_sum: The number of updates, late or not, that the round needs. Masks may need more than the minimum.
    """
    return max(training // 2 + 1, min_updates, needed_in_sum - late)


def end_of_grace(began_s: float, arrived_s: float) -> float:
    """Return until when a round waits for further updates, given when it began and when it had enough."""
    arrived_s = max(arrived_s, began_s)  # a restart of the coordinator begins the round's times again
    return arrived_s + max(MIN_GRACE_S, GRACE_SHARE * (arrived_s - began_s))
