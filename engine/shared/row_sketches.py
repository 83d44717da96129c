"""Sketches the rows from which a shared value is computed."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

import numpy as np

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.row_hashes import MAX_ROWS, Rows
from murmur.protocol.row_sketch import RowSketch

from .plain_values import as_array
from .sums import plain_name


def sketch_table(table: Any) -> RowSketch:
    """Return the sketch of what an estimator is fitted to: an array, a table, or a collection of texts or labels."""
    rows = table.shape[0] if hasattr(table, "shape") else len(table)
    return RowSketch.of(_rows_of(table), rows)


def sketch_names(counts: Counter[Any]) -> RowSketch:
    """Return a sketch in which each occurrence of a name is a row."""
    counts = +counts
    if counts.total() > MAX_ROWS:
        return RowSketch(rows=counts.total())
    hashes = Rows.of(map(_as_bytes, counts), len(counts)).hashes
    return RowSketch.of_hashes(Rows(counts.total(), hashes.repeat([*counts.values()]).tobytes()))


def sketch_counts(counts: Counter[Any]) -> RowSketch:
    """Return the same for a Counter, whose shared value shows each count."""
    return sketch_names(counts).model_copy(update={"is_counter": True})


def sketch_number(value: Any, rows: Any) -> RowSketch:
    """Return the sketch for a value with `mean_of` or `sum_of`, whose rows are unknown except for their number."""
    counts = as_array(rows)
    content = as_array(value).astype(np.float32).tobytes() + counts.astype(np.int64).tobytes()
    return RowSketch(rows=int(counts.max(initial=0)), digest=sha256_hex(content))


def _rows_of(table: Any) -> Iterator[bytes]:
    if hasattr(table, "tocsr"):
        matrix = table.tocsr()
        for start, end in zip(matrix.indptr, matrix.indptr[1:], strict=False):
            yield matrix.indices[start:end].tobytes() + matrix.data[start:end].tobytes()
    elif hasattr(table, "shape"):
        array = as_array(table)
        if array.dtype.kind in "biuf":
            yield from (np.asarray(row, np.float64).tobytes() for row in array)
        else:
            yield from map(_as_bytes, array)
    else:
        yield from map(_as_bytes, table)


def _as_bytes(row: Any) -> bytes:
    if isinstance(row, set | frozenset):
        row = sorted(row, key=repr)
    cells = row if isinstance(row, list | tuple | np.ndarray) else [row]
    return repr([*map(_plain_cell, cells)]).encode()


def _plain_cell(cell: Any) -> Any:
    cell = plain_name(cell)
    return float(cell) if type(cell) is int else cell  # one empty cell makes pandas read a column as floats
