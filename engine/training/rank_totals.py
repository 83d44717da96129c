"""Combines what a task's own `evaluate` has measured on each rank, whether the ranks divide the data or repeat it."""

from collections.abc import Sequence
from math import isclose

from murmur.protocol.metrics import Totals, add_metrics

from ..compute.ranks import Ranks
from ..parallel.gather import gather

ROUNDING = 1e-3  # relative difference between ranks that have measured the same examples


def add_over_ranks(totals: Totals, examples: int, ranks: Ranks) -> Totals:
    """Return a site's totals from this rank's, for a split with this many examples. All ranks call it."""
    if ranks.world == 1:
        return totals
    return combine([rank_totals for (rank_totals,) in gather([totals], ranks)], examples)


def combine(totals_by_rank: Sequence[Totals], examples: int) -> Totals:
    """Add the ranks' sums and counts. If each has measured all examples, average them instead.

    A metric's value is the same either way. But its count is the site's weight among the sites, which must not grow
    with the number of its GPUs.
    """
    measuring = [totals for totals in totals_by_rank if totals]
    if _counts_all(totals_by_rank[0], examples):  # the others may only have parts of it, as after `dist.reduce`
        measuring = [totals for totals in measuring if _counts_all(totals, examples)]
    repetitions = len(measuring) if _is_repeated(measuring, examples) else 1

    combined = Totals()
    for totals in measuring:
        add_metrics(combined, totals)
    return {name: (total / repetitions, count / repetitions) for name, (total, count) in combined.items()}


def _counts_all(totals: Totals, examples: int) -> bool:
    return any(count == examples for _, count in totals.values())


def _is_repeated(totals_by_rank: Sequence[Totals], examples: int) -> bool:
    """Return whether each rank reports on all examples, because it has read them or has added up the ranks itself."""
    world = len(totals_by_rank)
    names = {name for totals in totals_by_rank for name in totals}
    if any(totals.keys() != names for totals in totals_by_rank):
        return False

    counts_by_metric = [[totals[name][1] for totals in totals_by_rank] for name in names]
    if any(counts == [examples] * world for counts in counts_by_metric):
        return True
    # A DistributedSampler repeats a few examples, so that all ranks get equally many.
    if any(examples <= sum(counts) < examples + world for counts in counts_by_metric):
        return False

    # The metrics count something else, such as tokens. Different examples would hardly give the same numbers.
    return all(
        isclose(value, first_value, rel_tol=ROUNDING)
        for totals in totals_by_rank
        for name in names
        for value, first_value in zip(totals[name], totals_by_rank[0][name], strict=True)
    )
