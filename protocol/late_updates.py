"""The rules of late updates, which real rounds and simulated worlds share.

With `cohort.max_late`, a round closes without its slow sites, and they keep training. A site that has finished joins
the next round, and sends the update that it has instead of training.

    age = the round that an update counts in, minus the round that it was trained for
    on time = trained for the round that it counts in
"""

from statistics import fmean

from .messages import Assignment

AGE_EXPONENT = 0.5
GRACE_SHARE = 0.5  # of the time until a round had enough updates; it waits this much longer for the others
MIN_GRACE_S = 1.0  # below this, sites differ by chance
RATE_SAMPLES = 100  # of a schedule within one round; sites differ in their numbers of steps


def discount(age: int, exponent: float = AGE_EXPONENT) -> float:
    """Return the factor on an update of this age.

    Source: Nguyen et al. 2022, "Federated Learning with Buffered Asynchronous Aggregation", arXiv:2106.06639.
    """
    return (1 + age) ** -exponent


def rate_ratio(trained_for: Assignment, sent_in: Assignment) -> float:
    """Return the share of an earlier round's learning rate that is left in a later one, at most 1.

    Without this factor, a late update would be most of a sum at the end of a schedule, where the others hardly move.
    """
    return min(1.0, _mean_rate(sent_in) / _mean_rate(trained_for))


def _mean_rate(assignment: Assignment) -> float:
    """Return the recipe's mean learning rate over the steps of a round."""
    train = assignment.train
    total = max(assignment.rounds, assignment.round) * RATE_SAMPLES
    steps = range((assignment.round - 1) * RATE_SAMPLES, assignment.round * RATE_SAMPLES)
    return train.lr * fmean(train.schedule_factor(done, total) for done in steps)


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
