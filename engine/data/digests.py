"""Hashes of a few examples, which show whether two data sets have the same examples in the same order."""

from collections.abc import Iterable
from hashlib import sha256
from os import PathLike, fsencode
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from ..compute.devices import default_device
from ..compute.randomness import seeded
from ..compute.raw_bytes import raw_bytes
from ..compute.trees import leaves_of

NOT_COMPARABLE = sha256(b"").digest()  # the hash of an object whose content is unknown


def digests(dataset: Dataset[Any], rows: Iterable[int]) -> list[list[bytes]]:
    """Return for each of these rows a hash of each of its values, such as its input and its target.

    The global generators are seeded for each row, so that most random augmentations give the same values each time.
    """
    by_row: list[list[bytes]] = []
    for row in rows:
        with seeded(seed=0, device=default_device()):
            example = dataset[row]
        by_row.append([sha256(_as_bytes(value)).digest() for value in leaves_of(example)])
    return by_row


def digest_of(value: Any) -> bytes:
    """Return one hash of all values in an example or a batch."""
    digest = sha256()
    for leaf in leaves_of(value):
        digest.update(_as_bytes(leaf))
    return digest.digest()


def has_unknown_parts(value: Any) -> bool:
    """Return whether `digest_of` leaves out a part of this example."""
    return any(leaf is not None and not _as_bytes(leaf) for leaf in leaves_of(value))


def _as_bytes(value: Any) -> bytes:
    """Return a value's content, or nothing for objects that can't be compared."""
    if isinstance(value, Tensor) and value.layout == torch.strided and not value.is_nested:
        return raw_bytes(value.detach().cpu()).numpy().tobytes()
    if isinstance(value, np.ndarray | np.generic):
        return b"" if value.dtype.hasobject else value.tobytes()
    if isinstance(value, str | bytes | int | float):
        return repr(value).encode()
    if isinstance(value, PathLike):
        return fsencode(value)
    if hasattr(type(value), "__array_interface__"):  # such as an image of Pillow
        return _as_bytes(np.asarray(value))
    return b""
