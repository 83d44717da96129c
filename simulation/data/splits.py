"""Opens the splits of a data set: on the Hugging Face Hub, in a folder, or in an .npz file."""

import importlib
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast
from zipfile import BadZipFile

import numpy as np

from murmur.engine.data.partitioning import Array
from murmur.protocol.errors import OperatorError

from .catalog import CATALOG, Source

FIRST_WITHOUT_SCRIPTS = 4  # the major version of `datasets` that no longer runs a data set's own code
INSTALL = "pip install 'datasets[vision]>=4'"


def load_splits(source: Source, subset: str) -> Mapping[str, Any]:
    """Return each split of a data set by name, as a `datasets.Dataset` or a stand-in for one.

    Raises:
        OperatorError: If it can't be loaded.
    """
    location = source.location
    path = Path(location).expanduser()
    if is_arrays_file(source):
        return _load_arrays(path, source)
    if path.is_dir():
        location = str(path)
    elif location.count("/") != 1 or location.startswith(("/", ".", "~")):
        raise OperatorError(
            f"there is no data set {location!r}: name one of {', '.join(CATALOG)}, an 'owner/name' on the Hugging Face "
            "Hub, a folder or an .npz file"
        )

    datasets = _import_datasets()
    try:
        return datasets.load_dataset(location, subset or None)
    except Exception as error:  # `datasets` has no common class for its errors and those of its downloads
        cause = f" ({str(error.__cause__).strip()})" if error.__cause__ else ""  # the error itself is often general
        remedy = "" if path.is_dir() else ". Without a connection, use path="
        raise OperatorError(f"{location} could not be loaded: {error}{cause}{remedy}") from error


def is_arrays_file(source: Source) -> bool:
    return Path(source.location).suffix.lower() == ".npz"


def _import_datasets() -> Any:
    try:
        datasets = importlib.import_module("datasets")
    except ImportError:
        raise OperatorError(f"this data set needs Hugging Face's datasets: {INSTALL}") from None

    version: str = getattr(datasets, "__version__", "")
    if not version:
        raise OperatorError(
            f"Python found a file or folder named datasets instead of Hugging Face's package: {INSTALL}"
        )
    if int(version.partition(".")[0]) < FIRST_WITHOUT_SCRIPTS:
        raise OperatorError(f"datasets {version} can run a data set's own code: {INSTALL}")
    return datasets


def _load_arrays(path: Path, source: Source) -> dict[str, _Arrays]:
    """Return the arrays x_train, y_train, x_test and y_test as splits with the source's columns."""
    try:
        with path.open("rb") as file:  # NumPy would leave a damaged file open
            arrays = cast(dict[str, Array], dict(np.load(file, allow_pickle=False)))
    except (OSError, ValueError, EOFError, BadZipFile, zlib.error) as error:
        raise OperatorError(f"{path} could not be read: {error}") from None
    if not {"x_train", "y_train"} <= arrays.keys():
        raise OperatorError(f"{path} needs the arrays x_train and y_train, and has {', '.join(arrays)}")
    if source.clients:
        raise OperatorError(
            f"an .npz file has no column {source.clients!r}: use a folder, or from_arrays with by_group"
        )

    splits: dict[str, _Arrays] = {}
    for split in ("train", "test"):
        if {f"x_{split}", f"y_{split}"} <= arrays.keys():
            inputs = arrays[f"x_{split}"]
            labels = arrays[f"y_{split}"]
            if inputs.shape[:1] != labels.shape[:1]:
                raise OperatorError(f"{path}: x_{split} has the shape {inputs.shape}, but y_{split} {labels.shape}")
            splits[split] = _Arrays({source.features: inputs, source.label: labels})
    return splits


class _Arrays:
    """Arrays by column, with the methods of a `datasets.Dataset` that read whole columns."""

    def __init__(self, columns: Mapping[str, Array]) -> None:
        self._columns = columns
        self.column_names = list(columns)

    def __len__(self) -> int:
        return len(self._columns[self.column_names[0]])

    def __getitem__(self, rows: slice) -> dict[str, Array]:
        return {name: values[rows] for name, values in self._columns.items()}

    def select_columns(self, names: list[str]) -> _Arrays:
        return _Arrays({name: self._columns[name] for name in names})

    def with_format(self, _: str) -> _Arrays:
        return self
