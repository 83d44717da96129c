"""From an unmasked sum of fixed-point numbers to the mean, with figures on how well the format suited the updates."""

# D = floating-point elements of the model, P = elements of a piece, T = floating-point tensors

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator

import numpy as np

from murmur.privacy.auxiliary import Totals
from murmur.privacy.fixed_point import mean, rounding_error
from murmur.privacy.masks import Array
from murmur.privacy.terms import context_of, float_spans, statistics_of
from murmur.protocol.messages import Assignment
from murmur.protocol.recipe_sections import CLIPPED_IN
from murmur.protocol.tensors import Layout


def decoded(
    ring: Iterable[Array], totals: Totals, assignment: Assignment, layout: Layout, facts: dict[str, float]
) -> Iterator[Array]:
    """The mean for each piece of the ring, which it overwrites. After the last, `facts` has clipping and rounding.

    Raises SumTooLarge if the sum may have wrapped around.
    """
    terms = assignment.secure
    spans = float_spans(layout)
    assert terms is not None, "a plain round has no terms"
    bounds = context_of(assignment, layout, terms).bounds
    exact = statistics_of(layout).values() if terms.long_block else ()
    # A short block has only the total number of clipped values. Then values that reach the bound show the tensor.
    clipped_T = totals.clipped_T / totals.clients if terms.long_block else np.zeros(len(spans))
    first = 0
    norm = 0.0
    for words in ring:
        mean_P = mean(words, weight=totals.weight, dtype=layout.widest_float, **bounds)
        norm = math.hypot(norm, float(np.linalg.norm(mean_P)))
        if totals.clipped and not terms.long_block:
            at_bound_P = np.abs(mean_P) > 0.99 * terms.clip_value
            clipped_T += [np.count_nonzero(_within(at_bound_P, first, span)) for span in spans.values()]
        statistics = totals.statistics / totals.weight
        for span in exact:
            values, statistics = np.split(statistics, [span.stop - span.start])
            place = _within(mean_P, first, span)
            place[:] = values[max(first - span.start, 0) :][: len(place)]
        first += len(mean_P)
        yield mean_P
    typical = np.array([norm / max(first, 1) ** 0.5])  # has the same root mean square as the mean
    facts["rounding"] = rounding_error(typical, weight=totals.weight, summed=totals.clients, **bounds)
    facts["clipped"] = 0.0
    if totals.clipped:  # the largest share in a tensor, also under the tensor's name
        sizes = (max(span.stop - span.start, 1) for span in spans.values())
        share, name = max((float(n) / size, name) for n, size, name in zip(clipped_T, sizes, spans, strict=True))
        facts["clipped"] = max(share, totals.clipped / (layout.float_numel * totals.clients))
        facts |= {CLIPPED_IN + name: share} if share else {}


def _within(piece: Array, first: int, span: slice) -> Array:
    """The part of a piece that is in this span of the whole vector. first: the piece's position."""
    return piece[max(span.start - first, 0) : max(span.stop - first, 0)]
