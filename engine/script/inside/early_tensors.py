"""Finds a script's training tensors or arrays once they are complete, before it counts their rows or cuts batches."""

import sys
from collections import ChainMap
from collections.abc import Callable, Mapping, Sequence
from types import FrameType
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from ...model.unsent_tensors import checksum_of
from .training_data import is_table


class Variable(NamedTuple):
    name: str
    shape: tuple[int, ...]
    last_row: int  # a checksum, which is quick to compare while a script fills the tensor row by row
    all_rows: int

    def has_value(self, value: Any) -> bool:
        if not has_checksum(value) or value.shape != self.shape:
            return False
        return _checksum(value[-1:]) == self.last_row and _checksum(value) == self.all_rows


class TensorVariables(NamedTuple):
    """The variables in which the file with a script's loop has its training tensors, and their final values."""

    file: str
    variables: tuple[Variable, ...]

    @staticmethod
    def of(tensors: Sequence[Any], frame: FrameType | None) -> TensorVariables | None:
        """Return them for a script at its loop, or None unless each is a tensor in a variable of its own."""
        if frame is None:
            return None
        names: dict[int, str] = {}  # of several names for a tensor, the first has its value earliest
        for name, value in variables_of(frame).items():
            if has_checksum(value):
                names.setdefault(id(value), name)
        if not all(id(tensor) in names and len(tensor) for tensor in tensors):
            return None

        variables = (
            Variable(names[id(tensor)], tuple(tensor.shape), _checksum(tensor[-1:]), _checksum(tensor))
            for tensor in tensors
        )
        return TensorVariables(frame.f_code.co_filename, tuple(variables))

    def watch(self, on_complete: Callable[[list[Any], FrameType], None]) -> None:
        """Trace this thread, and call a function before the first line at which all variables have these values."""

        def on_call(frame: FrameType, *_: object) -> Any:
            return on_line if frame.f_code.co_filename == self.file else None

        def on_line(frame: FrameType, *_: object) -> Any:
            scope = variables_of(frame)
            values = [scope.get(variable.name) for variable in self.variables]
            if all(map(Variable.has_value, self.variables, values, strict=False)):
                sys.settrace(None)
                on_complete(values, frame)
            return on_line

        sys.settrace(on_call)


def variables_of(frame: FrameType) -> Mapping[str, Any]:
    return ChainMap(frame.f_locals, frame.f_globals)


def has_checksum(value: Any) -> bool:
    kind = type(value)  # `isinstance` would ask proxies and lazy objects for their class
    return (issubclass(kind, Tensor) or (kind is np.ndarray and not value.dtype.hasobject)) and is_table(value)


def _checksum(values: Any) -> int:
    return checksum_of(values) if isinstance(values, Tensor) else hash(values.tobytes())
