"""Numbers, names, arrays and their containers as JSON, with their types."""

import sys
from collections import Counter
from importlib import import_module
from typing import Any

import numpy as np

from murmur.protocol.errors import OperatorError

_SCALAR_TYPES = {"int": int, "float": float, "bool": bool}


def is_instance(value: object, module: str, name: str) -> bool:
    """Like `isinstance`, for a class of a library that need not be imported or installed."""
    return module in sys.modules and isinstance(value, getattr(sys.modules[module], name))


def is_gap(value: object) -> bool:
    """Return whether a value is pandas' NA, which marks a gap in a nullable column."""
    return "pandas" in sys.modules and value is sys.modules["pandas"].NA


def encode(value: Any) -> Any:
    """Return a value for `json.dumps`. Raises TypeError if it has an object of another kind."""
    if isinstance(value, np.generic):
        return encode(value.item())
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if is_gap(value):
        return {"gap": True}
    if isinstance(value, list):
        return [encode(member) for member in value]
    if isinstance(value, tuple):
        return {"tuple": encode([*value])}
    if isinstance(value, set | frozenset):
        return {"set": sorted(encode([*value]), key=repr)}
    if isinstance(value, dict):
        kind = "counter" if isinstance(value, Counter) else "dict"
        return {kind: [[encode(key), encode(member)] for key, member in value.items()]}
    if isinstance(value, type) and (issubclass(value, np.generic) or value in _SCALAR_TYPES.values()):
        return {"type": value.__name__}
    if isinstance(value, np.ufunc):
        return {"ufunc": value.__name__}
    if is_instance(value, "torch", "Tensor"):
        return {"tensor": encode(value.numpy(force=True))}
    if is_instance(value, "pandas", "Series"):
        return {"series": encode(value.to_numpy()), "index": encode([*value.index])}
    if hasattr(value, "__array__") and not hasattr(value, "columns"):
        array = np.asarray(value)
        return {"array": encode(array.tolist()), "dtype": "str" if array.dtype.kind == "U" else array.dtype.name}
    raise TypeError(type(value).__name__)


def decode(encoded: Any) -> Any:
    """Return the value that `encode` got. An index of pandas becomes an array."""
    match encoded:
        case list():
            return [decode(member) for member in encoded]
        case {"gap": _}:
            return import_module("pandas").NA
        case {"tuple": members}:
            return tuple(decode(members))
        case {"set": members}:
            return set(decode(members))
        case {"dict": pairs}:
            return dict(decode(pairs))
        case {"counter": pairs}:
            return Counter(dict(decode(pairs)))
        case {"type": name}:
            return _SCALAR_TYPES.get(name) or np.dtype(name).type
        case {"ufunc": name} if isinstance(getattr(np, name, None), np.ufunc):
            return getattr(np, name)
        case {"tensor": array}:
            return import_module("torch").from_numpy(decode(array))
        case {"series": array, "index": index}:
            return import_module("pandas").Series(decode(array), decode(index))
        case {"array": members, "dtype": dtype}:
            return np.array(decode(members), dtype)
        case dict():
            raise OperatorError("the model has a kind of shared value that this release doesn't know: upgrade Murmur")
        case _:
            return encoded
