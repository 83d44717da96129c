"""A case as a site lists it, the input that a task makes of it, and both together as an example."""

import hashlib
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from .rows import Row

Array = np.ndarray[Any, Any]

SAMPLE_STEP = 31  # between the values that a fingerprint hashes; a prime, so that all columns and colors have some


@dataclass(frozen=True, kw_only=True, slots=True)
class Case:
    """One row of a site's table, or one file of its folder.

    Attributes:
        name: Its name in messages, which must stay at the site.
        cells: The values that the task uses, by their standard names, such as file, label, person and split.
        path: The path of its file from the site's folder, which may name a split. Empty for the option `table`.
        files: The image, or one file for each channel.
        pixels: The image itself, if its file has many: its values, or its encoded bytes.
        number: The number of its row, if it has one.
        row: That row, as it is in the file.
    """

    name: str
    cells: Row
    path: str = ""
    files: tuple[Path, ...] = ()
    pixels: Array | None = field(default=None, compare=False)
    number: int = 0
    row: Row = field(default_factory=dict[str, Any])


@dataclass(frozen=True, kw_only=True, slots=True)
class Input:
    """What a task has read of a case.

    Attributes:
        arrays: What the model gets.
        original: A text that is equal for two cases if their inputs were equal before preprocessing.
        person: Who the data itself says that it is about, if it does.
        study: The examination that it is part of, if the data names one.
        details: Anything else that the task wants to keep. A site's cache stores it as JSON.
    """

    arrays: Sequence[Array]
    original: str
    person: str = ""
    study: str = ""
    details: Any = None


@dataclass(frozen=True, kw_only=True, slots=True)
class Example:
    """A usable case. In a prediction, it has no target, person or split.

    Attributes:
        arrays: What the model gets.
        details: Those of its `Input`.
        target: What the model should learn from it.
        person: Who it is about; empty if that is unknown.
        split: "train", "validation" or "test".
    """

    case: Case
    arrays: Sequence[Array]
    details: Any = None
    target: Any = None
    person: str = ""
    split: str = ""


def digest(*arrays: Array) -> str:
    """Return a hash of the arrays' shapes and values."""
    sha256 = hashlib.sha256()
    for array in arrays:
        sha256.update(str(array.shape).encode())
        sha256.update(np.ascontiguousarray(array).data)
    return sha256.hexdigest()


def fingerprint(values: Array) -> str:
    """Return a text that is equal for copies of an image or a scan. It is several times faster than `digest`.

    A checksum of all values has only 32 bits, so different images are also told apart by a hash of some values.
    """
    flat = np.ascontiguousarray(values).ravel()
    return f"{values.shape} {zlib.crc32(flat.data)} {digest(flat[::SAMPLE_STEP])}"
