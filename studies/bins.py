"""Columns as bins with about equally many rows, chosen from counts that were summed over all sites."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from murmur.tables.columns import Column

from .design import Array, scaled

# N = rows, K = columns

CELLS = 1024  # equal parts of a column's range, from which the edges of its bins are chosen
BINS = 33  # of a column, the last for missing values
MISSING = BINS - 1
FEWEST_ROWS = 10  # in a number's bin, so that no edge marks an individual value
NEVER = float(np.finfo(np.float32).max)  # an edge that no value reaches; versions and JSON have no infinity


def cells_of(column: Column, values: Array) -> Tensor:
    """(CELLS,): a site's rows in each cell. values: from `encoded`."""
    known = scaled(column, values[~np.isnan(values)])
    place = known if column.categories else (known + 1) / 2 * CELLS
    return torch.from_numpy(np.bincount(place.astype(np.int64).clip(0, CELLS - 1), minlength=CELLS))


def edges_of(column: Column, cells: Tensor) -> Tensor:
    """(BINS - 2,): where each bin after the first starts, in the column's unit, padded with NEVER."""
    found = range(1, len(column.categories)) if column.categories else _quantiles(column, cells)
    return torch.tensor([*found, *[NEVER] * BINS][: BINS - 2], dtype=torch.float32)


def sizes(edges: Tensor) -> list[int]:
    """The number of each column's bins, without the one for missing values. edges: (K, BINS - 2)."""
    return ((edges < NEVER).sum(1) + 1).tolist()


def binned(model: Mapping[str, Tensor], columns: Sequence[Array]) -> Tensor:
    """(N, K): the bin of each value, compared in float32 as xgboost does. Unused columns count as missing."""
    values_KN = torch.from_numpy(np.stack(columns)).float()
    bins_KN = torch.searchsorted(model["edges"], values_KN, right=True)
    return torch.where(values_KN.isnan() | (model["used"] == 0)[:, None], MISSING, bins_KN).T.contiguous()


def rounded(rows: Tensor) -> Tensor:
    """Counts as a model may show them: two significant digits, and multiples of ten from ten up."""
    step = 10 ** (rows.clamp(min=100).log10().floor() - 1)
    return ((rows / step).round() * step).clamp(min=10)


def _quantiles(column: Column, cells: Tensor) -> list[float]:
    assert column.range, "models only have numbers with a range"
    low, width = column.range[0], (column.range[1] - column.range[0]) / CELLS
    digits, found = 1 - math.floor(math.log10(width)), list[float]()
    inside, remaining = 0.0, float(cells.sum())
    for cell, rows in enumerate(cells.tolist(), 1):
        inside += rows
        if inside >= max(FEWEST_ROWS, remaining / (MISSING - len(found))) and remaining - inside >= FEWEST_ROWS:
            edge = low + cell * width
            found.append(math.ceil(edge) if column.type == "whole" else round(edge, digits))
            inside, remaining = 0.0, remaining - inside
    return found
