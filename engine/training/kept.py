"""Stores the state of a custom loop's objects, such as its optimizer, in the site's local state."""

from copy import copy
from functools import cached_property
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from murmur.aggregation.algorithm.files import DTYPE_NAMES

from ..data.loader_state import state_from_tensors, state_to_tensors
from ..model.local_state import open_local_state, read_local_state
from ..task.local_state import KEPT

_FIELDS = "fields"  # the tensor with the JSON
_ROUND = "round"
_LEFT_OUT = b"left out"  # stands for a value such as a function, which the object's constructor sets again


class Stateful(Protocol):
    def state_dict(self) -> Any: ...
    def load_state_dict(self, state: Any, /) -> Any: ...


class Kept:
    """The objects that one job keeps, in the order in which it names them.

    Attributes:
        round: The round that has stored their state, or 0 if there is none.
    """

    def __init__(self, local_state: Path | None = None) -> None:
        self._file = local_state
        self._objects: list[Stateful] = []
        self.round = 0 if local_state is None else int(open_local_state(local_state).get(KEPT + _ROUND, 0))

    def add(self, kept: Stateful) -> None:
        """Store an object after this round. First give it the stored state of its place."""
        place = len(self._objects)
        self._objects.append(kept)
        if place < len(self.states):
            kept.load_state_dict(fill_state(self.states[place], kept.state_dict()))

    def state_after(self, round: int) -> dict[str, dict[str, Tensor]]:
        """Return the objects' part of the local state."""
        return kept_state([storable(kept.state_dict()) for kept in self._objects], round)

    @cached_property
    def states(self) -> list[Any]:
        tensors = {} if self._file is None else read_local_state(self._file, KEPT)
        return state_from_tensors(tensors, _FIELDS) if tensors else []


def kept_state(states: list[Any], round: int) -> dict[str, dict[str, Tensor]]:
    """Return the part of a local state from which `Kept` reads these storable states, under its prefix."""
    if not states:
        return {}
    return {KEPT: state_to_tensors(states, _FIELDS) | {_ROUND: torch.tensor(round)}}


def storable(value: Any) -> Any:
    """Return a state with only plain values and tensors."""
    match value:
        case None | bool() | int() | float() | str() | bytes():
            return value
        case np.generic() | np.ndarray():
            return storable(value.tolist())
        case Tensor() if value.dtype in DTYPE_NAMES and value.layout == torch.strided:
            return value.detach()
        case list():
            return [storable(member) for member in value]
        case tuple():
            return tuple(storable(member) for member in value)
        case dict() if all(isinstance(key, str | int) for key in value):
            return {key: storable(member) for key, member in value.items()}
        case _:
            return _LEFT_OUT


def fill_state(stored: Any, current: Any) -> Any:
    """Return a stored state with the types and devices of the current one, and with its values for those left out."""
    match stored:
        case bytes() if stored == _LEFT_OUT:
            return current
        case Tensor() if isinstance(current, Tensor):
            return stored.to(current.device)
        case list() if isinstance(current, np.ndarray):
            return np.array(stored, dtype=current.dtype)
        case list() | tuple() if isinstance(current, list | tuple) and len(current) == len(stored):
            return type(stored)(map(fill_state, stored, current, strict=False))
        case dict() if isinstance(current, dict):
            filled = copy(current)  # such as a Counter
            filled.clear()
            for key, member in stored.items():
                filled[key] = fill_state(member, current.get(key))
            return filled
        case _:
            return stored
