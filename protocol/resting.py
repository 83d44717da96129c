"""Tensors that a round doesn't send, because they are not expected to change.

In round 1, those *rest* that a script has frozen. Later, those do whose mean update was zero in the round before. So
the choice follows from what everyone knows, and from no site's data.

A site that has changed such a tensor adds 1 to the metric `WOKEN`, which is masked like any other. If its sum is not 0,
the round gets another attempt, in which the sites send all tensors of the same updates.

An assignment names resting tensors by a *mask*: a number in hex whose bit n stands for tensor n of the sent layout.
"""

from collections.abc import Collection
from dataclasses import replace

from .controls import CONTROL
from .tensors import Layout

LEAST_SHARE = 0.1  # of an update's bytes; a smaller saving is not worth the risk of a second attempt


def mask_of(unchanged: Collection[str], sent: Layout) -> str:
    """Return the mask for these tensors; "" if nothing should rest. If nothing has changed, the rate was probably 0."""
    resting = [place for place, spec in enumerate(sent.tensors) if spec.name in unchanged]
    saved_bytes = sum(sent.tensors[place].nbytes for place in resting)
    parameters = {spec.name for spec in sent.tensors} - sent.buffers
    if saved_bytes < LEAST_SHARE * sent.nbytes or parameters.issubset(unchanged):
        return ""
    return f"{sum(1 << place for place in resting):x}"


def first_mask(sent: Layout) -> str:
    """Return the mask for round 1."""
    return mask_of({*sent.frozen, *(CONTROL + name for name in sent.frozen)}, sent)


def resting_names(mask: str, sent: Layout) -> set[str]:
    bits = int(mask or "0", 16)
    return {spec.name for place, spec in enumerate(sent.tensors) if bits >> place & 1}


def without_resting(mask: str, sent: Layout) -> Layout:
    if not mask:
        return sent
    names = resting_names(mask, sent)
    tensors = tuple(spec for spec in sent.tensors if spec.name not in names)
    return replace(sent, tensors=tensors, buffers=sent.buffers - names)
