"""The functions with which a user's code shares values, and reads them from a model's file."""

import sys
from contextvars import ContextVar
from importlib import import_module
from pathlib import Path
from typing import Any

from safetensors import safe_open

from murmur.protocol.shared_values import ONNX_KEY, parse_values

from .encoding import decode
from .pipelines import restore
from .values import Values

current_values: ContextVar[Values | None] = ContextVar("current_values", default=None)


def shared[T](value: T, name: str = "", *, mean_of: Any = None, sum_of: Any = None, derived: bool = False) -> T:
    """Return a value as it is for all sites' data together. Without Murmur, it returns `value`.

    Call it before a script's loop, or in a task's `data`. The result is stored with the model.

    Args:
        value: A scaler, imputer, encoder, vectorizer or pipeline of scikit-learn, before or right after its fit;
            names, as in `sorted(set(labels))`; a `Counter`; or a statistic, as in `x.std(0)` or `df.median()`. Other
            numbers, lists, dicts and arrays come from the data of whoever starts the run.
        name: Its name for `load_shared`. By default, that of the variable which gets it.
        mean_of: The number of known values, if the numbers are means: `len(x)`, or `df.count()` for each column.
        sum_of: The same, if the numbers are sums or counts.
        derived: The value follows from other shared values, as an index of words does from their counts. It is then
            only stored with the model. The run fails unless all sites have the same.
    """
    if mean_of is not None and sum_of is not None:
        raise TypeError("give murmur.shared either mean_of or sum_of")
    values = current_values.get()
    if values is None:
        return value
    caller = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]: documented
    return values.share(value, caller, str(name), mean_of, sum_of, derived)


def load_shared(version: Path | str) -> dict[str, Any]:
    """Return the values of `shared` in a version's file, or in an export of it, by name."""
    loaded: dict[str, Any] = {}
    for name, value in parse_values(_text_in(Path(version))).items():
        decoded = decode(value.encoded)
        loaded[name] = restore(decoded) if value.is_estimator else decoded
    return loaded


def _text_in(path: Path) -> str:
    if path.suffix == ".onnx":
        metadata = import_module("onnx").load(path, load_external_data=False).metadata_props
        return next((entry.value for entry in metadata if entry.key == ONNX_KEY), "")
    with safe_open(path, "numpy") as file:
        return (file.metadata() or {}).get("shared", "")
