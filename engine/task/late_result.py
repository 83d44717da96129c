"""Turns the result of an earlier round's training into what a site sends late. Simulated clients do the same."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np

from murmur.protocol.late_updates import discount, rate_ratio
from murmur.protocol.messages import Assignment
from murmur.protocol.tensors import DTYPES, FLOATS, check_file, map_file, read_layout, write_chunks
from murmur.protocol.wire import Array, widened

from .job import Result


def late_result(
    result: Result, *, trained_for: Assignment, trained_from: Path, sent_in: Assignment, newest: Path, out: Path
) -> Result:
    """Return a result for the newest version: its update is discounted for its age, and it has no metrics.

    The weight stays, so a round with late updates takes a smaller step. Each buffer ends between the newest version's
    value and the sites' values.

    Args:
        result: The result of the training, with its update in a file.
        trained_for: The assignment of the training.
        trained_from: Its version.
        sent_in: The assignment of the later round.
        newest: Its version, to which the update will be added.
        out: Where to write the update.

    Raises:
        BadUpdate: The update or the older version does not fit the newest version.
    """
    assert result.update is not None, "only a training can be late"
    update_layout = read_layout(newest).update()
    check_file(result.update, update_layout)
    changes = map_file(result.update, update_layout)
    offsets = buffer_offsets(trained_from, newest)
    buffer_factor = discount(sent_in.round - trained_for.round)
    parameter_factor = buffer_factor * rate_ratio(trained_for, sent_in)

    def late_tensors() -> Iterator[bytes]:
        for spec in update_layout.tensors:
            if spec.name in offsets:
                change = (changes[spec.name] + offsets[spec.name]) * buffer_factor
            else:
                change = changes[spec.name] * parameter_factor
            if spec.dtype not in FLOATS:
                change = np.rint(change)
            yield np.asarray(change, DTYPES[spec.dtype]).tobytes()

    with out.open("wb") as file:
        write_chunks(file, update_layout, late_tensors())
    return replace(result, update=out, metrics={})


def buffer_offsets(trained_from: Path, newest: Path) -> dict[str, Array]:
    """Return what to add to a buffer's change from an older version, to reach the same value from the newest.

    A buffer, such as a running variance, is an estimate and not a step. Newer versions have already moved it the same
    way, so adding the old change would overshoot, and could make a variance negative.
    """
    old_buffers = _read_buffers(trained_from)
    new_buffers = _read_buffers(newest)
    offsets: dict[str, Array] = {}
    for name, old in old_buffers.items():
        new = new_buffers[name]
        # Unchanged elements are left out, because the -inf of a mask would give NaN.
        offsets[name] = np.subtract(old, new, out=np.zeros_like(old), where=old != new)
    return offsets


def _read_buffers(version: Path) -> dict[str, Array]:
    """Return the buffers of a version that sites send, in the dtypes of an update."""
    layout = read_layout(version)
    arrays = map_file(version, layout)
    stored_dtypes = {spec.name: spec.dtype for spec in layout.tensors}
    sent_buffers = [spec.name for spec in layout.update().tensors if spec.name in layout.buffers]
    return {name: widened(arrays[name], stored_dtypes[name]) for name in sent_buffers}
