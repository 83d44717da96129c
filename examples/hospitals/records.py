"""Turns a hospital's rows into numbers for a model: parsing, split, imputation, scaling. Needs only numpy."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.tables.columns import Column
from murmur.tables.read import read_table
from murmur.tables.values import convert

# N = rows, F = features

Array = np.ndarray[Any, Any]
COLUMNS = (
    "age",
    "sex",
    "cp",
    "trestbps",
    "chol",
    "fbs",
    "restecg",
    "thalach",
    "exang",
    "oldpeak",
    "slope",
    "ca",
    "thal",
)
DIAGNOSIS = "num"  # the name in the data set's description
MEASURED: dict[str, tuple[float, float]] = {
    # Offset and width for scaling a measurement, the same at every hospital: round numbers, not computed from any rows.
    "age": (55, 10),  # years
    "trestbps": (130, 20),  # mm Hg
    "chol": (240, 50),  # mg/dl
    "thalach": (140, 25),  # beats per minute
    "oldpeak": (1, 1),  # mm of ST depression
    "ca": (0, 1),  # vessels
}
YES_NO = ("sex", "fbs", "exang")
KINDS: dict[str, tuple[int, ...]] = {"cp": (1, 2, 3, 4), "restecg": (0, 1, 2), "slope": (1, 2, 3), "thal": (3, 6, 7)}
OFTEN_MISSING = ("trestbps", "chol", "fbs", "thalach", "oldpeak", "slope", "ca", "thal")
IMPOSSIBLE_ZEROS = ("trestbps", "chol")  # a blood pressure or cholesterol of 0 means "not measured"
FEATURES = len(MEASURED) + len(YES_NO) + sum(map(len, KINDS.values())) + len(OFTEN_MISSING)
TRAIN_FRACTION = 0.66

Scaling = Literal["agreed", "own"]


@dataclass(frozen=True, kw_only=True, slots=True)
class Rows:
    """A split of one hospital: (N, F) float32 inputs, (N,) float32 targets of 0 and 1."""

    inputs: Array
    targets: Array


def read(path: Path) -> tuple[Array, Array]:
    """The file's columns as (N, 13) float64 with NaN for missing values, and the diagnosis as (N,) of 0 and 1.

    Missing values are `?`, -9, and zeros that no patient can have. Raises OperatorError for any other file.
    """
    read = read_table(path)
    if len(read.columns) != len(COLUMNS) + 1:
        raise OperatorError(f"{path} is not a processed Heart Disease file: 14 columns with a diagnosis were expected")
    if read.header:  # in any order
        read = read_table(path, (*COLUMNS, DIAGNOSIS))
    names, cells = (*COLUMNS, DIAGNOSIS), read.columns.values()
    found = [
        convert(f"{path.name}, {name}", Column(), column, read.rows) for name, column in zip(names, cells, strict=True)
    ]
    table = np.array(found, np.float64).T
    if np.isnan(table[:, -1]).any():
        raise OperatorError(f"{path} has a row without a diagnosis")
    columns, diagnosis = table[:, :-1], table[:, -1]
    columns[columns == -9] = np.nan
    for name in IMPOSSIBLE_ZEROS:
        column = columns[:, COLUMNS.index(name)]
        column[column == 0] = np.nan
    return columns, (diagnosis > 0).astype(np.float32)


def split(targets: Array, seed: int) -> tuple[Array, Array]:
    """Indices of training and test rows: 66 % of each diagnosis train, selected by the seed, in the file's order."""
    rng = np.random.default_rng(seed)
    train = np.zeros(len(targets), bool)
    for value in (0, 1):
        rows = rng.permutation(np.flatnonzero(targets == value))
        train[rows[: round(TRAIN_FRACTION * len(rows))]] = True
    return np.flatnonzero(train), np.flatnonzero(~train)


def prepare(path: Path, seed: int, scaling: Scaling = "agreed", validation: bool = False) -> dict[str, Rows]:
    """The hospital's rows by split; all statistics come from this hospital's training rows.

    validation: set a third of the training rows aside as "validation".
    """
    columns, targets = read(path)
    train, test = split(targets, seed)
    if not len(train) or not len(test):
        raise OperatorError(f"{path} has {len(targets)} rows: too few to train and to test")
    splits = {"train": train, "test": test}
    if validation:
        splits["train"], splits["validation"] = (train[part] for part in split(targets[train], seed))
    inputs = _features(columns, splits["train"], scaling)
    return {name: Rows(inputs=inputs[rows], targets=targets[rows]) for name, rows in splits.items()}


def _features(columns: Array, train: Array, scaling: Scaling) -> Array:
    """(N, F): scaled measurements, yes/no answers, one-hot categories, and flags for missing values."""
    by_name = dict(zip(COLUMNS, columns.T, strict=True))
    found: list[Array] = []
    for name, (centre, width) in MEASURED.items():
        column = by_name[name]
        known = column[train][~np.isnan(column[train])]
        filled = np.where(np.isnan(column), np.median(known) if len(known) else centre, column)
        # hides how the hospitals' patients differ, which makes the federated model worse; see README.md
        if scaling == "own":
            centre, width = filled[train].mean(), filled[train].std() or 1.0
        found.append((filled - centre) / width)
    for name in YES_NO:
        column = by_name[name]
        known = column[train][~np.isnan(column[train])]
        usual = float(known.mean() > 0.5) if len(known) else 0.0
        found.append(np.where(np.isnan(column), usual, column))
    for name, kinds in KINDS.items():
        found += [by_name[name] == kind for kind in kinds]  # all zero if missing
    found += [np.isnan(by_name[name]) for name in OFTEN_MISSING]
    return np.stack(found, axis=1).astype(np.float32)
