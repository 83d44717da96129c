"""Recognizes the clients' data by its size and a sample, so that a simulation doesn't continue on other data."""

import logging
from contextlib import suppress
from hashlib import sha256
from typing import Any

import numpy as np

from murmur.engine.compute.devices import default_device
from murmur.engine.compute.randomness import seeded_for_data
from murmur.engine.compute.undo import untraced
from murmur.engine.data.digests import digests
from murmur.engine.data.sources import Stream, read
from murmur.engine.inspect.extra_calls import StateBeforeReading
from murmur.engine.task.task import Task, optional, task_imports

from .federation import Federation

log = logging.getLogger(__name__)

# Samples, because a federation may read a client's data only when that client first trains.
SAMPLED_CLIENTS = 10
SAMPLED_EXAMPLES = 16  # of each data set


def hash_data(federation: Federation) -> str:
    """Return a hash of `sample_clients`; empty if the data can't be read, which a round then reports."""
    try:
        return sha256(repr(sample_clients(federation)).encode()).hexdigest()[:16]
    except Exception as error:
        log.info("data not hashed", extra={"why": type(error).__name__})
        return ""


def has_changed(federation: Federation, earlier_hash: str) -> bool:
    """Return whether the data is known to differ from that with this hash. Data that is random can't be compared."""
    current_hash = hash_data(federation) if earlier_hash else ""
    return current_hash not in ("", earlier_hash) and current_hash == hash_data(federation)


def sample_clients(federation: Federation) -> list[object]:
    """Return `sample_data` for the training and test data of some clients."""
    samples: list[object] = []
    for position in _evenly_spaced(len(federation), SAMPLED_CLIENTS):
        client = federation.ids[position]
        samples += [sample_data(client, federation.task(client), split) for split in ("train", "test")]
        federation.let_rest(client)
    return samples


def sample_data(client: str, task: Task, split: str) -> object:
    """Return a data set's size and the hashes of some examples. A stream is not read."""
    if not optional(task, "data"):
        return None

    with task_imports(task), seeded_for_data(client, split, default_device()), untraced(StateBeforeReading(task)):
        if split != "train":  # the task may fit its preprocessing to its training data, if it has any
            with suppress(Exception):
                task.data("train")
        dataset: Any = read(task, split)
        if dataset is None:
            return None
        rows = [] if isinstance(dataset, Stream) else _evenly_spaced(len(dataset), SAMPLED_EXAMPLES)
        return len(dataset), digests(dataset, rows)


def _evenly_spaced(count: int, most: int) -> list[int]:
    return np.linspace(0, count - 1, min(count, most)).astype(np.int64).tolist()
