"""Columns as bins with about equally many rows, chosen from counts that were summed over all sites."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor

from murmur.tables.columns import Column

from .design import Array, scaled

# N = rows, K = columns

OCTAVES = 20  # how often cells are halved towards the lower end of a range
BINS = 33  # of a column, the last for missing values
MISSING = BINS - 1
FEWEST_PEOPLE = 10  # in a number's bin, so that no edge marks an individual value
NEVER = float(np.finfo(np.float32).max)  # an edge that no value reaches; versions and JSON have no infinity


def cell_borders(cells: int, per_octave: int) -> Array:
    """Borders of cells from 0 to 1: `cells` equal ones, of which the lowest `per_octave` are divided logarithmically.

    Laboratory values need this: their range reaches thousands of times the median.
    """
    lowest = per_octave / cells * 2.0 ** (np.arange(-OCTAVES * per_octave, 0) / per_octave)
    return np.concatenate([[0], lowest, np.arange(per_octave, cells + 1) / cells])


def count_cells(borders: Array, places: Array, weights: Array | None = None) -> Tensor:
    """The number of places, from 0 to 1, in each cell, or the sum of their weights."""
    return torch.from_numpy(np.bincount(borders[1:-1].searchsorted(places, "right"), weights, len(borders) - 1))


BORDERS = cell_borders(1024, 16)  # the edges of a column's bins are chosen from these
CELLS = len(BORDERS) - 1


def cells_of(column: Column, values: Array, shares: Array | None = None) -> Tensor:
    """(CELLS,): a site's people in each cell. values: from `encoded`. shares: see `SiteData.shares`."""
    if column.categories:  # each has its own bin
        return torch.zeros(CELLS)
    known = ~np.isnan(values)
    return count_cells(BORDERS, (scaled(column, values[known]) + 1) / 2, None if shares is None else shares[known])


def edges_of(column: Column, cells: Tensor, fewest: int = FEWEST_PEOPLE) -> Tensor:
    """(BINS - 2,): where each bin after the first starts, in the column's unit, padded with NEVER."""
    starts = range(1, len(column.categories)) if column.categories else _quantiles(column, cells, fewest)
    return torch.tensor([*starts, *[NEVER] * BINS][: BINS - 2], dtype=torch.float32)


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


def blurred(values: Tensor, hessian: Tensor, limit: int) -> Tensor:
    """Log-odds of groups in steps of about `limit` events: with all digits, they give away rows and events."""
    step = 2 ** (limit / hessian).log2().round()
    return (values / step).round() * step


def _quantiles(column: Column, cells: Tensor, fewest: int) -> list[float]:
    assert column.range, "models only have numbers with a range"
    low = column.range[0]
    span = column.range[1] - column.range[0]
    inside = 0.0
    remaining = float(cells.sum())
    starts = list[float]()
    for rows, (start, end) in zip(cells.tolist(), pairwise(BORDERS.tolist()), strict=True):
        inside += rows
        if inside >= max(fewest, remaining / (MISSING - len(starts))) and remaining - inside >= fewest:
            edge = low + end * span
            digits = 1 - math.floor(math.log10((end - start) * span))
            starts.append(math.ceil(edge) if column.type == "whole" else round(edge, digits))
            inside, remaining = 0.0, remaining - inside
    return starts
