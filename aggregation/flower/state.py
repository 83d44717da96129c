"""A Flower strategy's state between rounds, stored as a safetensors file without pickle.

"values"            JSON: the strategy's name and options, and its changed attributes
"m_t/0", "m_t/1"    their arrays

Attributes may be numbers, strings, arrays, Flower's records, lists, tuples and dicts of these, and objects created by
the constructor with such attributes. Functions are not stored, because a new strategy has them. For any other
attribute, an error names it.
"""

import json
from collections.abc import Mapping
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.rounds import Strategy
from murmur.protocol.tensors import DTYPES, Layout, TensorSpec, map_file, read_layout, write_file

from .installed import build

if TYPE_CHECKING:
    from flwr.serverapp.strategy import Strategy as FlowerStrategy

Array = np.ndarray[Any, Any]
VALUES = "values"
MAX_DEPTH = 16  # nested objects; limits recursion for cyclic references
_DTYPE_NAMES = {dtype: name for name, dtype in DTYPES.items() if name != "BF16"}


def write_state(path: Path, instance: FlowerStrategy, strategy: Strategy) -> bool:
    """Write how a Flower strategy's `instance` differs from a new one, and return whether it does.

    No file is written if there is no difference. Raises OperatorError for an attribute that can't be stored.
    """
    arrays: dict[str, Array] = {}
    changes = _changed_attributes(build(strategy), instance, arrays, prefix="")
    if not changes:
        return False
    arrays[VALUES] = np.frombuffer(json.dumps([_identity(strategy), changes]).encode(), np.uint8)
    specs = tuple(TensorSpec(name, _DTYPE_NAMES[array.dtype], array.shape) for name, array in arrays.items())
    write_file(path, arrays, Layout(specs))
    return True


def read_state(path: Path, instance: FlowerStrategy, strategy: Strategy) -> None:
    """Restore the stored state in a new `instance`; raise OperatorError if the strategy or its options differ."""
    arrays = map_file(path, read_layout(path))
    identity, changes = json.loads(arrays[VALUES].tobytes()) if VALUES in arrays else (None, {})
    if identity != _identity(strategy):
        raise OperatorError(f"{path.name} is not the state of the Flower strategy {strategy.flower!r} with its options")
    _apply_changes(instance, changes, arrays)


def _identity(strategy: Strategy) -> list[Any]:
    return [strategy.flower, strategy.flower_options]


def _changed_attributes(fresh: object, used: object, arrays: dict[str, Array], prefix: str) -> dict[str, Any]:
    """Encode the attributes of `used` that differ from those of `fresh`, a newly created object of the same kind.

    An attribute that holds an object of the same type in both is compared recursively, and its changes are stored as
    {"inside": ...}. Functions and unchanged enums are skipped.

    Args:
        fresh: The object as its constructor leaves it.
        used: The object after some rounds.
        arrays: Receives the arrays in the changed attributes, by path.
        prefix: The object's path within the strategy, ending in "/"; empty for the strategy itself.

    Raises:
        OperatorError: An attribute can't be stored, or the objects are nested too deeply.
    """
    if prefix.count("/") > MAX_DEPTH:
        raise OperatorError(f"the Flower strategy cannot be kept from round to round: {prefix} contains itself")

    changes: dict[str, Any] = {}
    for name, value in vars(used).items():
        initial = vars(fresh).get(name)
        path = f"{prefix}{name}"
        if (callable(value) and callable(initial)) or (isinstance(value, Enum) and value is initial):
            continue

        value_arrays: dict[str, Array] = {}
        try:
            encoded = _encode(value, path, value_arrays)
        except TypeError as error:
            if not hasattr(value, "__dict__") or type(value) is not type(initial):
                raise OperatorError(
                    f"the Flower strategy cannot be kept from round to round: its {path} {error}. Numbers, strings, "
                    "arrays, and lists and dicts of these can"
                ) from None
            if inner_changes := _changed_attributes(initial, value, arrays, f"{path}/"):
                changes[name] = {"inside": inner_changes}
            continue

        if not _has_encoding(initial, path, encoded, value_arrays):
            changes[name] = encoded
            arrays |= value_arrays
    return changes


def _has_encoding(value: Any, path: str, encoded: Any, arrays: Mapping[str, Array]) -> bool:
    """Return whether a value has this encoding and these arrays."""
    value_arrays: dict[str, Array] = {}
    try:
        same = _encode(value, path, value_arrays) == encoded
    except TypeError:
        return False
    return same and all(np.array_equal(arrays[name], array) for name, array in value_arrays.items())


def _encode(value: Any, path: str, arrays: dict[str, Array]) -> Any:
    """Encode a value as JSON, and add its arrays to `arrays` under names that start with `path`.

    None, booleans, numbers and strings stand for themselves. Anything else becomes {kind: content}: an array's content
    is its name, a sequence's its members, a mapping's its [key, value] rows. Raises TypeError for unsupported values.
    """
    from flwr.app import Array as FlowerArray
    from flwr.app import ArrayRecord, ConfigRecord, MetricRecord

    if isinstance(value, FlowerArray):
        return {"flower": _encode(value.numpy(), path, arrays)}
    if isinstance(value, (np.ndarray, np.generic)):
        array = np.asarray(value)
        if array.dtype not in _DTYPE_NAMES:
            raise TypeError(f"is an array of {array.dtype}")
        arrays[path] = array
        return {"array" if isinstance(value, np.ndarray) else "scalar": path}
    if value is None or isinstance(value, (bool, int, float, str)):
        return value

    for kind in (ArrayRecord, MetricRecord, ConfigRecord, dict):
        if type(value) is kind:
            rows = list[list[Any]]()
            for i, (key, member) in enumerate(value.items()):
                rows.append([_encode(key, f"{path}/{i}", arrays), _encode(member, f"{path}/{i}", arrays)])
            return {kind.__name__: rows}
    if type(value) in (list, tuple):
        members = [_encode(member, f"{path}/{i}", arrays) for i, member in enumerate(value)]
        return {type(value).__name__: members}
    raise TypeError(f"is a {type(value).__module__}.{type(value).__qualname__}")


def _apply_changes(target: object, changes: Mapping[str, Any], arrays: Mapping[str, Array]) -> None:
    """Set the attributes that `_changed_attributes` recorded."""
    for name, encoded in changes.items():
        if isinstance(encoded, dict) and "inside" in encoded:
            _apply_changes(vars(target)[name], encoded["inside"], arrays)
        else:
            vars(target)[name] = _decode(encoded, arrays)


def _decode(encoded: Any, arrays: Mapping[str, Array]) -> Any:
    """Rebuild a value from the result of `_encode`: a JSON scalar, or {kind: content}. Arrays are looked up by name."""
    from flwr.app import Array as FlowerArray
    from flwr.app import ArrayRecord, ConfigRecord, MetricRecord

    if not isinstance(encoded, dict):
        return encoded

    ((kind, content),) = encoded.items()
    if kind == "flower":
        return FlowerArray(_decode(content, arrays))
    if kind == "array":
        return arrays[content].copy()
    if kind == "scalar":
        return arrays[content][()]
    if kind in ("list", "tuple"):
        members = [_decode(member, arrays) for member in content]
        return members if kind == "list" else tuple(members)

    rows = {_decode(key, arrays): _decode(member, arrays) for key, member in content}
    records: dict[str, Any] = {"ArrayRecord": ArrayRecord, "MetricRecord": MetricRecord, "ConfigRecord": ConfigRecord}
    return records[kind](rows) if kind in records else rows
