"""Compares the rows that a site has now with those in its record: before a training, and for an evaluation."""

from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from murmur.protocol.row_hashes import Rows, surplus, write_rows

from ..session import Session
from ..task.job import Job, Result

UNEXPLAINED_SHARE = 0.1  # of the test examples; if so many training rows are gone, they may be among these


class KnownRows(NamedTuple):
    """The test examples that have trained a model.

    Attributes:
        is_known: One value for each example.
        may_be_more: Whether the site's data has changed in a way that hides if there are others.
    """

    is_known: NDArray[np.bool_]
    may_be_more: bool = False


def unrecorded_rows(session: Session, job: Job) -> Result | None:
    """Write the training rows to `job.update` and say so, unless they are those that the job expects."""
    if not job.row_key or job.kind != "train":
        return None
    rows = session.loaded.rows("train", job.row_key) if session.ranks.rank == 0 else None
    are_other = rows is not None and rows.examples > 0 and rows.digest != job.rows_digest
    if not session.ranks.sum([are_other])[0]:
        return None
    if rows is not None:
        write_rows(job.update, [rows])
    return Result(update=job.update, examples=0, steps=0, metrics={}, seconds=0.0, has_other_rows=True)


def known_rows(trained_sets: Iterable[Rows], train: Rows, test: Rows, examples: int) -> KnownRows:
    """Find the rows that have moved from a model's training data to today's test data.

    A row that is still in the training data has not moved: in a table of a few categories, many patients are equal.

    Args:
        train: Today's training data.
        examples: The number of predictions, which are in the order of `test`.
    """
    is_known = np.zeros(len(test.hashes), bool)
    may_be_more = False
    for trained in trained_sets:
        gone = trained.hashes[surplus(trained.hashes, train.hashes)]
        has_moved = ~surplus(test.hashes, gone)
        is_known |= has_moved
        if has_moved.any():
            continue
        if len(gone) == len(trained.hashes):  # no row is recognized, as with a scaler that is not shared
            may_be_more |= trained.examples != train.examples
        else:  # a few are withdrawn or corrected; or test examples have other transforms
            may_be_more |= len(gone) >= UNEXPLAINED_SHARE * examples

    if len(is_known) != examples:
        return KnownRows(np.zeros(examples, bool), may_be_more or bool(is_known.any()))
    return KnownRows(is_known, may_be_more)
