"""Converts a loader's state to JSON and tensors and back, without pickle."""

import json
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from murmur.aggregation.algorithm.files import DTYPE_NAMES


def state_to_tensors(value: Any, json_name: str) -> dict[str, Tensor]:
    """Return the value's tensors, and its JSON as one more with this name. Raises TypeError as `pack_state` does."""
    fields, tensors = pack_state(value, "state")
    encoded = bytearray(json.dumps(fields).encode())
    return tensors | {json_name: torch.frombuffer(encoded, dtype=torch.uint8)}


def state_from_tensors(tensors: Mapping[str, Tensor], json_name: str) -> Any:
    """Return the value that was passed to `state_to_tensors`."""
    fields = json.loads(tensors[json_name].numpy().tobytes())
    return unpack_state(fields, tensors)


def pack_state(value: Any, prefix: str) -> tuple[Any, dict[str, Tensor]]:
    """Return the value in a form that JSON can hold, and its tensors under the names `<prefix>.<number>`.

    It supports None, bool, int, float, str, bytes, tensors, and lists, tuples and dicts of these with str or int keys.
    Types that JSON would lose are wrapped in an object whose only key names the type.

    Raises:
        TypeError: The value contains anything else.
    """
    tensors: dict[str, Tensor] = {}

    def pack(value: Any) -> Any:
        """Convert one value recursively, and add its tensors to `tensors`."""
        match value:
            case None | bool() | int() | float() | str():
                return value
            case bytes():
                return {"bytes": value.hex()}
            case Tensor() if value.dtype in DTYPE_NAMES:
                name = f"{prefix}.{len(tensors)}"
                tensors[name] = value
                return {"tensor": name}
            case list():
                return [pack(member) for member in value]
            case tuple():
                return {"tuple": [pack(member) for member in value]}
            case dict() if all(isinstance(key, (str, int)) for key in value):
                return {"dict": [[key, pack(member)] for key, member in value.items()]}
            case _:
                raise TypeError(f"a {type(value).__name__} is neither a plain value nor a tensor")

    return pack(value), tensors


def unpack_state(value: Any, tensors: Mapping[str, Tensor], *, copies: bool = True) -> Any:
    """Return the value that was passed to `pack_state`, from its two results, by default with copies of the tensors."""
    match value:
        case list():
            return [unpack_state(member, tensors, copies=copies) for member in value]
        case {"bytes": str(digits)}:
            return bytes.fromhex(digits)
        case {"tensor": str(name)}:
            return tensors[name].clone() if copies else tensors[name]
        case {"tuple": list(members)}:
            return tuple(unpack_state(member, tensors, copies=copies) for member in members)
        case {"dict": list(items)}:
            return {key: unpack_state(member, tensors, copies=copies) for key, member in items}
        case _:
            return value
