"""Files of tensors that are read and written in pieces."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np

from murmur.protocol.system.files import start_writeback, whole_file
from murmur.protocol.tensors import DTYPES, Layout

from .weighted_sum import Files

Array = np.ndarray[Any, Any]


class PieceReader:
    """A file of tensors that is read in any order, and stays open until `files` closes."""

    def __init__(self, files: ExitStack, path: Path, layout: Layout) -> None:
        self.specs = {spec.name: spec for spec in layout.tensors}
        self._file = files.enter_context(Files([path], layout))

    def read(self, name: str, first: int, count: int) -> Array:
        """Read `count` elements of a tensor from `first` on: flat, or in the tensor's shape if they are all."""
        spec = self.specs[name]
        values = next(self._file.read(spec, first, np.empty(count, DTYPES[spec.dtype])))
        return values.reshape(spec.shape) if count == spec.numel else values


class PieceWriter:
    """A file that is written in any order, and gets its name if `files` closes without an error.

    Nobody waits for the disk here. The model store does that when it adopts the file.
    """

    def __init__(self, files: ExitStack, path: Path, layout: Layout) -> None:
        self._file = files.enter_context(whole_file(path, durable=False))
        self._offsets = layout.offsets()
        self._file.write(layout.header())

    def write(self, name: str, first: int, values: Array) -> None:
        offset = self._offsets[name] + first * values.itemsize
        self._file.seek(offset)
        self._file.write(np.ascontiguousarray(values).data)
        start_writeback(self._file.fileno(), offset, values.nbytes)
