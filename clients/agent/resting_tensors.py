"""Takes the resting tensors out of a trainer's update. See `protocol.resting`."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np

from murmur.engine.task.job import Result
from murmur.protocol.messages import WOKEN
from murmur.protocol.resting import resting_names, without_resting
from murmur.protocol.tensors import DTYPES, Layout, check_file, write_chunks

_PIECE_ELEMENTS = 1 << 18


def without_resting_tensors(result: Result, mask: str, sent: Layout, out: Path) -> Result:
    """Write the rest of an update to `out`, and return the result with it. The whole one stays for a next attempt."""
    assert result.update is not None
    whole = sent.update()
    check_file(result.update, whole)
    resting = resting_names(mask, sent)
    has_woken = False

    def sent_pieces(update: Path) -> Iterator[memoryview]:
        nonlocal has_woken
        with update.open("rb") as file:
            file.seek(len(whole.header()))
            for spec in whole.tensors:
                for first in range(0, spec.numel, _PIECE_ELEMENTS):
                    values = np.fromfile(file, DTYPES[spec.dtype], min(_PIECE_ELEMENTS, spec.numel - first))
                    if spec.name in resting:
                        has_woken = has_woken or bool(values.any())
                    else:
                        yield values.data

    with out.open("wb") as file:
        write_chunks(file, without_resting(mask, sent).update(), sent_pieces(result.update))
    return replace(result, update=out, metrics={**result.metrics, WOKEN: (float(has_woken), 1.0)})
