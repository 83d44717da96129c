"""Recognizes a federation by its clients, a sample of their data, and its first model."""

import re
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from safetensors.torch import load_file

from murmur.engine.compute.devices import default_device
from murmur.engine.compute.randomness import seeded_for_data
from murmur.engine.compute.undo import untraced
from murmur.engine.data.digests import digest_of, digests
from murmur.engine.data.sources import Stream, read
from murmur.engine.inspect.extra_calls import StateBeforeReading
from murmur.engine.model.files import initial_model
from murmur.engine.task.task import Task, optional, task_imports

from ..federation import Federation

# Samples, because a federation may read a client's data only when that client first trains.
SAMPLED_CLIENTS = 10
SAMPLED_EXAMPLES = 16  # of each data set
_ADDRESS = re.compile(r" at 0x[0-9a-f]+")


def identify(federation: Federation, seed: int, test_task: Task | None) -> dict[str, str]:
    """Return a hash for each of "clients", "data", "model" and "test data", which is the same in every process."""
    data: list[object] = []
    for position in _evenly_spaced(len(federation), SAMPLED_CLIENTS):
        client = federation.ids[position]
        data += [_sample_data(client, federation.task(client), split) for split in ("train", "test")]

    parts = {
        "clients": federation.ids,
        "data": data,
        "model": _describe_model(federation.task(federation.ids[0]), seed),
        "test data": _sample_data("the test task", test_task, "test") if test_task else None,
    }
    return {name: sha256(repr(part).encode()).hexdigest()[:16] for name, part in parts.items()}


def _sample_data(client: str, task: Task, split: str) -> object:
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


def _describe_model(task: Task, seed: int) -> object:
    """Return the first model's layers, and a hash of each of its tensors."""
    layers: list[str] = []
    with TemporaryDirectory(prefix="murmur-") as folder:
        path = Path(folder, "first.safetensors")
        initial_model(task, seed, path, look=lambda module: layers.append(_ADDRESS.sub("", repr(module))))
        weights = sorted((name, digest_of(tensor)) for name, tensor in load_file(path).items())
    return layers, weights


def _evenly_spaced(count: int, most: int) -> list[int]:
    return np.linspace(0, count - 1, min(count, most)).astype(np.int64).tolist()
