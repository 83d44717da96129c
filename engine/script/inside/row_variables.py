"""The variables in which a script has a value for each row of its data, such as labels or weights."""

import ast
from collections.abc import Callable, Generator, MutableMapping, Sequence
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.utils.data import Dataset

from ...data.sources import is_map_style
from .syntax import tree_of
from .training_data import is_table

Scope = MutableMapping[Any, Any]
MOST_KEYS = 100


class RowVariables:
    """Those of the function and the file with the script's loop. A shortened array is a new object."""

    def __init__(self, frame: FrameType | None) -> None:
        self._frame = frame

    @property
    def _scopes(self) -> list[Scope]:
        """Those of the frame, and the small dicts in them."""
        scopes: list[Scope] = [self._frame.f_locals, self._frame.f_globals] if self._frame else []
        values = (value for scope in scopes for name, value in scope.items() if not name.startswith("__"))
        return [*scopes, *(value for value in values if type(value) is dict and len(value) <= MOST_KEYS)]

    def has(self, array: Any) -> bool:
        return any(value is array for _, _, value in self._arrays())

    def may_refer_to(self, rows: int) -> bool:
        """Return whether a variable has this number of rows, or may have the positions of some of them."""
        values = [value for scope in self._scopes for value in scope.values()]
        has_number = any(type(value) is int and value == rows for value in values)
        return has_number or any(_are_positions(value, rows) for value in values if _is_array(value))

    def with_rows(self, rows: int) -> list[Any]:
        """Return each array of this length once, in the order of the variables."""
        return [*{id(value): value for _, _, value in self._arrays() if len(value) == rows}.values()]

    def numbers_with_rows(self, rows: int) -> list[Any]:
        """Return the arrays of this length that have numbers, other than an order of the rows."""
        arrays = (value if isinstance(value, Tensor) else _as_numbers(value) for value in self.with_rows(rows))
        return [array for array in arrays if is_table(array) and not _has_all_rows(array)]

    def datasets_with_rows(self, rows: int) -> list[Any]:
        values = (value for scope in self._scopes for value in scope.values())
        datasets = (value for value in values if issubclass(type(value), Dataset) and is_map_style(value))
        return [dataset for dataset in datasets if len(dataset) == rows]

    def data_with_rows(self, rows: int) -> Any:
        """Return a data set of this length, or else a tuple of such arrays, unless these are only positions."""
        arrays = tuple(filter(is_table, self.with_rows(rows)))
        return next(iter(self.datasets_with_rows(rows)), () if all(map(_is_whole_numbers, arrays)) else arrays)

    def recount(self, rows: int, remaining: int) -> None:
        """Correct each variable with the number of rows, unless the script has written that number itself."""
        if self._frame is None or any(getattr(node, "value", None) == rows for node in ast.walk(tree_of(self._frame))):
            return
        for scope in (self._frame.f_locals, self._frame.f_globals):
            scope.update({name: remaining for name, value in scope.items() if type(value) is int and value == rows})

    def shorten(self, rows: int, places: Sequence[int], data: Sequence[Any] = ()) -> dict[int, Any]:
        """Take these places out of the arrays with so many rows. Return the new arrays by the ids of the old.

        An array with all row numbers is an order, unless it is a part of the `data`.
        """
        kept = np.delete(np.arange(rows), places)
        shortened: dict[int, Any] = {}
        for array in self.with_rows(rows):
            is_order = not any(array is part for part in data) and _has_all_rows(array)
            shortened[id(array)] = _renumbered(array, kept) if is_order else _take(array, kept)
        for scope, name, value in self._holders():
            if type(value) is tuple:
                scope[name] = tuple(shortened.get(id(part), part) for part in value)
            else:
                scope[name] = shortened.get(id(value), value)
        return shortened

    @contextmanager
    def shortened_unless(self, has_broken: Callable[[], bool]) -> Generator[None]:
        """Undo the block if it breaks something, such as a data set that reads these variables."""
        before = self._holders()
        yield
        with suppress(IndexError):
            if not has_broken():
                return
        for scope, name, value in before:
            scope[name] = value

    def _arrays(self) -> list[tuple[Scope, str, Any]]:
        return [(scope, name, value) for scope in self._scopes for name, value in scope.items() if _is_array(value)]

    def _holders(self) -> list[tuple[Scope, str, Any]]:
        """Return the variables with an array, or with a tuple that has one."""
        tuples = ((scope, *item) for scope in self._scopes for item in scope.items() if type(item[1]) is tuple)
        return [*self._arrays(), *(holder for holder in tuples if any(map(_is_array, holder[2])))]


def is_row_numbers(value: Any) -> bool:
    return type(value) is range or (_is_array(value) and _has_all_rows(value))


def _take(array: Any, rows: NDArray[np.int64]) -> Any:
    return [array[row] for row in rows] if type(array) is list else getattr(array, "iloc", array)[rows]


def _as_numbers(array: Any) -> Any:
    """Return a list or a table of pandas as an array; None if it has no numbers."""
    if type(array) is list and not all(isinstance(value, int | float | np.number | list) for value in array):
        return None
    if select_dtypes := getattr(array, "select_dtypes", None):
        array = select_dtypes(["number", "bool"]).astype("float64")
    with suppress(ValueError):  # lists of different lengths
        numbers = np.asarray(array)
        return numbers if numbers.dtype.kind in "biuf" and numbers.size else None
    return None


def _is_whole_numbers(array: Any) -> bool:
    return type(array) is not list and array.ndim == 1 and not hasattr(array, "iloc") and "int" in str(array.dtype)


def _are_positions(array: Any, rows: int) -> bool:
    """Return whether an array ascends with gaps, as one from `where` does."""
    if not _is_whole_numbers(array) or not 1 < len(array) < rows:
        return False
    numbers = array.tolist()
    return numbers == sorted({*numbers}) and len(numbers) <= numbers[-1] < rows


def _has_all_rows(array: Any) -> bool:
    if type(array) is list:
        return all(type(value) is int for value in array) and sorted(array) == [*range(len(array))]
    return _is_whole_numbers(array) and _has_all_rows(array.tolist())


def _renumbered(order: Any, kept: NDArray[np.int64]) -> Any:
    numbers = np.array(order if type(order) is list else order.tolist())
    remaining = np.searchsorted(kept, numbers[np.isin(numbers, kept)])
    if isinstance(order, Tensor):
        return order.new_tensor(remaining)
    return remaining.astype(order.dtype) if isinstance(order, np.ndarray) else remaining.tolist()


def _is_array(value: Any) -> bool:
    kind = type(value)  # `isinstance` would ask proxies and lazy objects for their class
    if issubclass(kind, Tensor | np.ndarray):
        return value.ndim > 0 and not issubclass(kind, nn.Parameter | np.memmap)
    return kind is list or (kind.__name__ in ("DataFrame", "Series") and hasattr(kind, "iloc"))
