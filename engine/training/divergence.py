"""Tells NaN that comes from the data from a training that has diverged."""

from collections.abc import Generator
from contextlib import contextmanager, suppress
from itertools import islice, tee
from time import monotonic

from murmur.protocol.errors import OperatorError
from murmur.protocol.reasons import Reason, Why

from ..compute.trees import tensors_of
from ..compute.undo import untraced
from ..data.sources import example_count
from ..loaded_task import LoadedTask
from ..session import Session
from ..task.job import Job
from ..task.task import task_imports

SEARCH_S = 10.0  # the longest that the search in the data delays the error


@contextmanager
def explaining_divergence(session: Session, job: Job) -> Generator[None]:
    """If the block's training ends in NaN or infinity, and its examples have such values, raise an error about them."""
    try:
        yield
    except OperatorError as error:
        if not isinstance(error.detail, Reason) or error.detail.code not in (Why.DIVERGED, Why.LOCAL_PART_DIVERGED):
            raise

        row = None
        with suppress(Exception):  # the data of a custom loop need not fit the engine's loader
            row = _find_not_finite(session.loaded, job)
        if row is None:
            raise
        raise OperatorError(
            f"training ended in NaN or infinity, and the training data has such values (the site's example {row}): "
            "fill them in, or remove these examples",
            public="training ended in NaN or infinity, and the training data has such values: fill them in, or remove "
            "these examples",
        ) from None


def _find_not_finite(loaded: LoadedTask, job: Job) -> int | None:
    """Return the number of the first example in the job's first epoch that has NaN or infinity, if one is found."""
    dataset = loaded.data("train")
    if dataset is None:
        return None
    batches = islice(loaded.sampler_for(job, dataset).batches(0), job.train.steps_over(example_count(dataset)))
    rows, rows_to_load = tee(row for batch in batches for row in batch.split(1))

    deadline = monotonic() + SEARCH_S
    with task_imports(loaded.task), untraced(loaded.state()):
        for row, example in zip(rows, loaded.batches(dataset, rows_to_load), strict=True):
            if not all(tensor.isfinite().all() for tensor in tensors_of(example)):
                return int(row)
            if monotonic() > deadline:
                break
    return None
