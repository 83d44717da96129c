"""Sends the trees of an XGBoost app in the form that `algorithms/fedxgb.py` declares."""

from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from murmur.aggregation.algorithm.installed import digest, installed, make
from murmur.protocol.algorithms import CustomAlgorithm
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.rounds import Strategy
from murmur.protocol.tensors import Layout, write_file

from ..task.job import Job

if TYPE_CHECKING:
    from flwr.app import Message

ALGORITHM = "fedxgb"
TREES_TENSOR = "trees"  # the name of the only tensor that a site sends


def has_trees(layout: Layout) -> bool:
    """Return whether a model is one array of bytes, as in Flower's XGBoost apps."""
    return [(tensor.name, tensor.dtype) for tensor in layout.tensors] == [("0", "U8")]


def sends_trees(job: Job) -> bool:
    """Return whether the run's algorithm is fedxgb, or a copy of it."""
    return job.custom is not None and [tensor.name for tensor in job.custom.sends] == [TREES_TENSOR]


def declaration(model: Path, strategy: Strategy) -> CustomAlgorithm:
    """Return what a run of fedxgb declares for this model, for trying an app without a coordinator."""
    from murmur.aggregation.algorithm.declared import declaration_of  # imports torch
    from murmur.aggregation.algorithm.files import read_version

    file = installed({})[ALGORITHM]
    algorithm = make(file, strategy.options)
    return declaration_of(algorithm, read_version(model), name=ALGORITHM, sha256=digest(file))


def write_trees(reply: Message, job: Job, layout: Layout) -> None:
    """Write the trees in the app's reply as the job's update.

    An update has a fixed size, so the trees' JSON is padded with spaces, and packed with four bytes in each integer.

    Raises:
        OperatorError: The reply is not one array of bytes, or it has too many bytes.
    """
    assert job.custom is not None, "see sends_trees"
    arrays = [array for record in reply.content.array_records.values() for array in record.values()]
    if [array.dtype for array in arrays] != ["uint8"]:
        raise OperatorError('the app must answer train with one array of bytes, from save_raw("json")')
    trees_json = arrays[0].numpy().tobytes()

    # The algorithm's declaration fixes the update's layout: here, one tensor of integers.
    upload_layout = job.custom.upload(layout).update()
    capacity_bytes = 4 * upload_layout.integer_numel
    if len(trees_json) > capacity_bytes:
        excess_bytes = len(trees_json) - capacity_bytes
        raise OperatorError(
            f"the app's trees are {excess_bytes:,} bytes too large: raise max_bytes in strategy.options"
        )

    packed = np.frombuffer(trees_json.ljust(capacity_bytes), "<i4").astype(np.int64)
    write_file(job.update, {TREES_TENSOR: packed}, upload_layout)
