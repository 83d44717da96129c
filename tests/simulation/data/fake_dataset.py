"""A substitute for a Hugging Face data set."""

from collections.abc import Iterator
from typing import Any

import numpy as np


class Rows:
    """The used part of `datasets.Dataset`."""

    def __init__(self, columns: dict[str, Any]) -> None:
        self._columns = columns
        self.column_names = list(columns)

    def __len__(self) -> int:
        return len(next(iter(self._columns.values())))

    def select(self, indices: Any) -> Rows:
        return Rows({name: [values[int(n)] for n in indices] for name, values in self._columns.items()})

    def select_columns(self, names: list[str]) -> Rows:
        return Rows({name: self._columns[name] for name in names})

    def iter(self, batch_size: int) -> Iterator[dict[str, Any]]:
        for start in range(0, len(self), batch_size):
            yield {name: values[start : start + batch_size] for name, values in self._columns.items()}

    def with_format(self, kind: str) -> Rows:
        assert kind == "numpy"
        return self

    def __getitem__(self, part: slice) -> dict[str, Any]:
        return {name: _array(values[part]) for name, values in self._columns.items()}


def _array(values: Any) -> np.ndarray[Any, Any]:
    try:
        return np.asarray(values)
    except ValueError:  # rows of different lengths
        return np.array(values, dtype=object)
