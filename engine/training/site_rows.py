"""Compares the rows that a site has now with those in its record: before a training, and for an evaluation."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from murmur.protocol.metrics import on_validation
from murmur.protocol.row_hashes import TEST, TRAIN, UNKNOWN, Rows, read_splits, surplus, write_splits
from murmur.protocol.run_kinds import RunKind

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
    """Write the splits whose rows the job doesn't expect to `job.update` and say so, if there are any."""
    if job.row_digests is None or job.only_ends:
        return None
    splits = [TRAIN] if job.kind == "train" and job.run_kind is RunKind.TRAINING else []
    if job.min_test_rows:  # on all ranks, because a script's `evaluate` may need them
        splits += session.loaded.held_out_splits(with_validation=bool(on_validation(job.metrics)))
    others = _other_rows(session, job, splits, job.row_digests) if session.ranks.rank == 0 else {}
    if not session.ranks.sum([bool(others)])[0]:
        return None
    if others:
        write_splits(job.update, others)
    return Result(update=job.update, examples=0, steps=0, metrics={}, seconds=0.0, has_other_rows=True)


def _other_rows(session: Session, job: Job, splits: list[str], digests: Mapping[str, str | None]) -> dict[str, Rows]:
    expected = read_splits(job.expected_rows) if job.expected_rows else {}
    watched = (split for split in splits if digests.get(split, "") is not None)
    found = {split: session.loaded.rows(split, job.row_key, expected.get(split)) for split in watched}
    # A script's variables may have changed so that Murmur no longer finds its test rows.
    lost = {split: Rows(0) for split in job.left_out if split.startswith(TEST) and split not in found}
    return lost | {
        split: rows
        for split, rows in found.items()
        if (rows.examples or split in (UNKNOWN, *job.left_out)) and rows.digest != digests.get(split)
    }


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
