"""Sends the trees of an XGBoost app in the form that `algorithms/fedxgb.py` declares."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from murmur.aggregation.algorithm.installed import digest, installed, make
from murmur.protocol.algorithms import CustomAlgorithm
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe_sections import Strategy
from murmur.protocol.tensors import Layout, write_file

from ..job import Job

if TYPE_CHECKING:
    from flwr.app import Message

ALGORITHM = "fedxgb"
SENT = "trees"


def has_trees(layout: Layout) -> bool:
    """Whether a model is one array of bytes, as in Flower's XGBoost apps."""
    return [(t.name, t.dtype) for t in layout.tensors] == [("0", "U8")]


def sends_trees(job: Job) -> bool:
    """Whether the run's algorithm is fedxgb, or a copy of it."""
    return job.custom is not None and [t.name for t in job.custom.sends] == [SENT]


def declaration(model: Path, strategy: Strategy) -> CustomAlgorithm:
    """What a run of fedxgb declares for this model, for trying an app without a coordinator."""
    from murmur.aggregation.algorithm.declared import declared  # imports torch
    from murmur.aggregation.algorithm.files import read_version

    file = installed({})[ALGORITHM]
    return declared(make(file, strategy.options), read_version(model), name=ALGORITHM, sha256=digest(file))


def write_trees(reply: Message, job: Job, layout: Layout) -> None:
    """Write the reply's bytes as the job's update. Raises OperatorError for other arrays, or too many bytes."""
    assert job.custom is not None, "see sends_trees"
    arrays = [array for record in reply.content.array_records.values() for array in record.values()]
    if [array.dtype for array in arrays] != ["uint8"]:
        raise OperatorError('the app must answer train with one array of bytes, from save_raw("json")')
    text = arrays[0].numpy().tobytes()
    wire = job.custom.upload(layout).update()
    size = 4 * wire.integer_numel
    if len(text) > size:
        raise OperatorError(
            f"the app's trees are {len(text) - size:,} bytes too large: raise max_bytes in strategy.options"
        )
    write_file(job.update, {SENT: np.frombuffer(text.ljust(size), "<i4").astype(np.int64)}, wire)
