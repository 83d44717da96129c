"""From an unmasked sum of fixed-point numbers to the mean, with figures on how well the format suited the updates."""

# D = floating-point elements of the model, P = elements of a piece, T = floating-point tensors

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping

import numpy as np

from murmur.privacy.auxiliary import Totals
from murmur.privacy.fixed_point import mean, rounding_error
from murmur.privacy.masks import Array
from murmur.privacy.terms import context_of, find_statistic_spans, float_spans
from murmur.protocol.messages import Assignment
from murmur.protocol.recipe_privacy import CLIPPED_IN
from murmur.protocol.tensors import Layout


def decode_mean(
    ring: Iterable[Array], totals: Totals, assignment: Assignment, layout: Layout, facts: dict[str, float]
) -> Iterator[Array]:
    """Yield the weighted mean for each piece of an unmasked sum, and finally report on clipping and rounding.

    Args:
        ring: The unmasked sum of the ring vectors, in consecutive pieces, which may be overwritten.
        totals: The sums of the auxiliary block. Its long form has the statistics of normalization layers without
            clipping, and these replace the ring's values.
        assignment: The assignment of any client in the sum.
        layout: The model's layout.
        facts: Filled after the last piece. "rounding" is the relative rounding error of the mean, and "clipped" the
            largest share of clipped values in a tensor. That share is also stored as "clipped.<tensor>".

    Raises:
        SumTooLarge: The sum may have wrapped around.
    """
    terms = assignment.secure
    spans = float_spans(layout)  # each floating-point tensor's slice of the whole vector, by name
    assert terms is not None, "a plain round has no terms"
    bounds = context_of(assignment, layout, terms).bounds  # the parameters of the fixed-point format
    statistic_spans = find_statistic_spans(layout).values() if terms.long_block else ()
    # A short block has only the total number of clipped values. Then values that reach the bound show the tensor.
    clipped_T = totals.clipped_T / totals.clients if terms.long_block else np.zeros(len(spans))

    position = 0
    norm = 0.0
    for words in ring:
        mean_P = mean(words, weight=totals.weight, dtype=layout.widest_float, **bounds)
        norm = math.hypot(norm, float(np.linalg.norm(mean_P)))
        if totals.clipped and not terms.long_block:
            at_bound_P = np.abs(mean_P) > 0.99 * terms.clip_value
            clipped_T += [np.count_nonzero(_overlap(at_bound_P, position, span)) for span in spans.values()]
        _insert_statistics(mean_P, position, totals.statistics / totals.weight, statistic_spans)
        position += len(mean_P)
        yield mean_P

    typical = np.array([norm / max(position, 1) ** 0.5])  # has the same root mean square as the mean
    facts["rounding"] = rounding_error(typical, weight=totals.weight, summed=totals.clients, **bounds)
    facts["clipped"] = 0.0
    if totals.clipped:
        share, name = _most_clipped_tensor(clipped_T, spans)
        overall_share = totals.clipped / (layout.float_numel * totals.clients)
        facts["clipped"] = max(share, overall_share)
        if share:
            facts[CLIPPED_IN + name] = share


def _insert_statistics(mean_P: Array, position: int, statistics: Array, spans: Iterable[slice]) -> None:
    """Overwrite the statistics within a piece of the mean, which starts at `position` in the whole vector.

    `statistics` has the values of all spans, one after the other.
    """
    for span in spans:
        values, statistics = np.split(statistics, [span.stop - span.start])
        target = _overlap(mean_P, position, span)
        in_earlier_pieces = max(position - span.start, 0)
        target[:] = values[in_earlier_pieces : in_earlier_pieces + len(target)]


def _most_clipped_tensor(clipped_T: Array, spans: Mapping[str, slice]) -> tuple[float, str]:
    """Return the largest share of clipped values in a tensor, and that tensor's name."""
    shares = list[tuple[float, str]]()
    for count, (name, span) in zip(clipped_T, spans.items(), strict=True):
        size = max(span.stop - span.start, 1)
        shares.append((float(count) / size, name))
    return max(shares)


def _overlap(piece: Array, position: int, span: slice) -> Array:
    """Return the part of a piece, which starts at `position` in the whole vector, that is within this span of it."""
    return piece[max(span.start - position, 0) : max(span.stop - position, 0)]
