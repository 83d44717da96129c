"""The range of each tensor in a masked update, which grows until every site's values fit.

A tensor's range is `clip_value * 16**widening`. A site divides its values by `16**widening`, and the coordinator
multiplies the mean by it. With a `clip_value` of 8, a change of 3,400 needs the widening 3, whose range is 32,768.

No site sends a clipped value. If only one site did, that sum minus the wider one would be what this site has cut off.
A site whose update doesn't fit sends random words instead, which make the whole sum random. In the auxiliary block,
it says so, and asks for each tensor's next range. These words are random too, so that their sum shows the largest
request, but not how many sites have made it:

    request               -1 or none    0       +1      +2      +3 steps
    random top bits       0             16      32      48      64
"""

import math
import secrets
from collections.abc import Iterable, Mapping

import numpy as np

from murmur.protocol.errors import RangeTooNarrow, SumTooLarge
from murmur.protocol.messages import MAX_WIDENING, SecureTerms
from murmur.protocol.reasons import Why

from .auxiliary import Totals
from .masks import AUX, Array

STEP_BITS = 4  # one step of widening multiplies a range by 16
_MOST_STEPS = 3  # of one request
_REQUEST_BITS = 16  # for each step; with a probability of 2^-16, a request looks smaller, which only costs a repeat
_HEADROOM = 4  # a range only shrinks if the values could grow this much in the narrower one


def range_of(tensor: str, terms: SecureTerms) -> float:
    """Return the largest magnitude that fits into a tensor of an update."""
    return math.ldexp(terms.clip_value, STEP_BITS * terms.widening.get(tensor, 0))


def request_words(peaks: Mapping[str, float], terms: SecureTerms) -> Array:
    """Return a site's requests for the auxiliary block, (T,) uint64, from the largest magnitude in each tensor."""
    words: list[int] = []
    for tensor, peak in peaks.items():
        random_bits = _REQUEST_BITS * (_steps_needed(tensor, peak, terms) + 1)
        words.append(secrets.randbits(random_bits) << (64 - random_bits))
    return np.array(words, AUX)


def next_widening(totals: Totals, tensors: Iterable[str], terms: SecureTerms) -> dict[str, int]:
    """Return the widening of the next round, for those of the floating-point tensors that need one.

    Raises:
        RangeTooNarrow: An update did not fit, so the sum is random. The error has the widening for another attempt.
        SumTooLarge: The same, but no range can grow.
    """
    widening: dict[str, int] = {}
    for tensor, word in zip(tensors, totals.requests_T, strict=True):
        steps = min(terms.widening.get(tensor, 0) + _largest_request(int(word)), MAX_WIDENING)
        if steps > 0:
            widening[tensor] = steps
    if not totals.clipped:
        return widening

    wider = {tensor: steps for tensor, steps in widening.items() if steps > terms.widening.get(tensor, 0)}
    if not wider:
        raise SumTooLarge(Why.RANGE_OUTGROWN())
    raise RangeTooNarrow(Why.RANGE_WIDENED(), widening=terms.widening | wider)


def _steps_needed(tensor: str, peak: float, terms: SecureTerms) -> int:
    """Return by how many steps a tensor's range should change, from -1 to `_MOST_STEPS`."""
    limit = range_of(tensor, terms)
    if peak > limit:
        return sum(peak > math.ldexp(limit, STEP_BITS * steps) for steps in range(_MOST_STEPS))

    needs_range = tensor in terms.widening and _HEADROOM * peak > math.ldexp(limit, -STEP_BITS)
    return 0 if needs_range else -1


def _largest_request(summed_word: int) -> int:
    """Return the steps of the largest request in a sum. Its random bits reach down furthest."""
    if not summed_word:
        return -1
    trailing_zeros = (summed_word & -summed_word).bit_length() - 1
    return _MOST_STEPS - trailing_zeros // _REQUEST_BITS
