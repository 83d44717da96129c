"""Recognizes a federation by its clients, a sample of their data, and its first model."""

import re
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory

from safetensors.torch import load_file

from murmur.engine.data.digests import digest_of
from murmur.engine.model.files import initial_model
from murmur.engine.task.task import Task

from ..data_samples import sample_clients, sample_data
from ..federation import Federation

_ADDRESS = re.compile(r" at 0x[0-9a-f]+")


def identify(federation: Federation, seed: int, test_task: Task | None) -> dict[str, str]:
    """Return a hash for each of "clients", "data", "model" and "test data", which is the same in every process."""
    parts = {
        "clients": federation.ids,
        "data": sample_clients(federation),
        "model": _describe_model(federation.task(federation.ids[0]), seed),
        "test data": sample_data("the test task", test_task, "test") if test_task else None,
    }
    return {name: sha256(repr(part).encode()).hexdigest()[:16] for name, part in parts.items()}


def _describe_model(task: Task, seed: int) -> object:
    """Return the first model's layers, and a hash of each of its tensors."""
    layers: list[str] = []
    with TemporaryDirectory(prefix="murmur-") as folder:
        path = Path(folder, "first.safetensors")
        initial_model(task, seed, path, look=lambda module: layers.append(_ADDRESS.sub("", repr(module))))
        weights = sorted((name, digest_of(tensor)) for name, tensor in load_file(path).items())
    return layers, weights
