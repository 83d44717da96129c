"""Files of tensors that are read and written in pieces."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np

from murmur.protocol.system.files import start_writeback, whole_file
from murmur.protocol.tensors import DTYPES, Layout

from .weighted_sum import Files

Array = np.ndarray[Any, Any]

_WRITEBACK_BYTES = 1 << 18  # a piece of this size goes to the disk while the next is computed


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
    """A file that is written in any order, and gets its name if `files` closes without an error."""

    def __init__(self, files: ExitStack, path: Path, layout: Layout) -> None:
        self._file = files.enter_context(whole_file(path))
        self._offsets = layout.offsets()
        self._file.write(layout.header())

    def write(self, name: str, first: int, values: Array) -> None:
        offset = self._offsets[name] + first * values.itemsize
        self._file.seek(offset)
        self._file.write(np.ascontiguousarray(values).data)
        if values.nbytes >= _WRITEBACK_BYTES:
            start_writeback(self._file.fileno(), offset, values.nbytes)
