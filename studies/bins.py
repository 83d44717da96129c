"""Columns as bins with about equally many rows, chosen from counts that were summed over all sites.

A *cell* is a fixed, narrow part of a number's range. Sites count their people in each cell, and the server joins
neighbouring cells into *bins*, which are all that a risk model sees of a column.

A model has B *slots* for each column: its bins, any unused ones, and last the bin for missing values. B follows from
the shape of the model's `edges`, so each stored model has its own.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor

from murmur.tables.columns import Column

from .design import Array, scale_column

# N = rows, K = columns, B = slots of a column

OCTAVES = 20  # how often cells are halved towards the lower end of a range
USUAL_BINS = 32  # of a number, unless a model asks for another count
CATEGORY_BINS = 32  # of a column with categories, in every model; further categories share the last bin
MIN_PEOPLE_PER_BIN = 10  # in a number's bin, so that no edge marks an individual value
NEVER = float(np.finfo(np.float32).max)  # an edge that no value reaches; versions and JSON have no infinity


def cell_borders(cells: int, per_octave: int) -> Array:
    """Return the borders of cells from 0 to 1, which are equally wide except for finer ones near 0.

    Laboratory values need the finer cells: their range reaches thousands of times the median.

    Args:
        cells: The number of equal cells into which the range is divided first.
        per_octave: How many of the lowest equal cells are replaced by logarithmic ones. It is also the number of
            logarithmic cells for each halving of the value.
    """
    octaves_below = np.arange(-OCTAVES * per_octave, 0) / per_octave
    logarithmic_borders = per_octave / cells * 2.0**octaves_below
    equal_borders = np.arange(per_octave, cells + 1) / cells
    return np.concatenate([[0], logarithmic_borders, equal_borders])


def count_cells(borders: Array, positions: Array, weights: Array | None = None) -> Tensor:
    """Return the number of positions in each cell between these borders, or the sum of their weights.

    A position on a border counts for the cell above it. Positions beyond the borders count for the outermost cells.
    """
    cell_of_position = borders[1:-1].searchsorted(positions, "right")
    return torch.from_numpy(np.bincount(cell_of_position, weights, minlength=len(borders) - 1))


BORDERS = cell_borders(cells=1024, per_octave=16)  # the edges of a column's bins are chosen from these
CELLS = len(BORDERS) - 1


def cells_of(column: Column, values: Array, shares: Array | None = None) -> Tensor:
    """Return the (CELLS,) histogram of a site's people over a column's range. Missing values are left out.

    Args:
        column: The column's definition. For categories the histogram is zero, because each has its own bin.
        values: (N,) its encoded values.
        shares: (N,) each row's share of its person. Without them, each row counts as one person.
    """
    if column.categories:
        return torch.zeros(CELLS)

    known = ~np.isnan(values)
    positions = (scale_column(column, values[known]) + 1) / 2  # from 0 to 1
    weights = None if shares is None else shares[known]
    return count_cells(BORDERS, positions, weights)


def slots_for(bins: int) -> int:
    """Return the slots of a model that divides numbers into this many bins."""
    return max(bins, CATEGORY_BINS) + 1


def slots_of(model: Mapping[str, Tensor]) -> int:
    """Return the slots of a model whose bins are chosen."""
    return model["edges"].shape[1] + 2


def missing_bin(model: Mapping[str, Tensor]) -> int:
    """Return the bin that has the missing values in a model whose bins are chosen."""
    return slots_of(model) - 1


def edges_of(column: Column, cells: Tensor, min_people: int = MIN_PEOPLE_PER_BIN, bins: int = USUAL_BINS) -> Tensor:
    """Return the (B - 2,) values at which a column's bins after the first start, padded with `NEVER`.

    Args:
        column: The column's definition. The edges are in its unit, or are the positions of its categories.
        cells: The sum of `cells_of` over all sites.
        min_people: The fewest people in a number's bin.
        bins: The most bins of a number.
    """
    if column.categories:
        starts = [*range(1, min(len(column.categories), CATEGORY_BINS))]
    else:
        starts = _quantile_edges(column, cells, min_people, bins)

    edges = torch.full((slots_for(bins) - 2,), NEVER, dtype=torch.float32)
    edges[: len(starts)] = torch.tensor(starts)
    return edges


def count_bins(edges: Tensor) -> list[int]:
    """Return the number of each column's bins, without the one for missing values, from (K, B - 2) edges."""
    return ((edges < NEVER).sum(1) + 1).tolist()


def assign_bins(model: Mapping[str, Tensor], columns: Sequence[Array]) -> Tensor:
    """Return the (N, K) bin of each value. All values of a column that the model does not use count as missing.

    Values are compared with the model's edges in float32, as xgboost does.
    """
    values_KN = torch.from_numpy(np.stack(columns)).float()
    bins_KN = torch.searchsorted(model["edges"], values_KN, right=True)
    is_unused_K = model["used"] == 0
    is_missing_KN = values_KN.isnan() | is_unused_K[:, None]
    return torch.where(is_missing_KN, missing_bin(model), bins_KN).T.contiguous()


def round_counts(rows: Tensor) -> Tensor:
    """Round counts as a model may show them: to multiples of ten with two significant digits, and to at least ten."""
    step = 10 ** (rows.clamp(min=100).log10().floor() - 1)
    return ((rows / step).round() * step).clamp(min=10)


def blur_log_odds(values: Tensor, hessian: Tensor, limit: int) -> Tensor:
    """Round the log-odds of groups, because with all digits they would reveal a group's rows and events.

    One more event moves a group's log-odds by about 1 / hessian. They are rounded to the power of two that is nearest
    to the effect of `limit` events, which is the minimum cell size.
    """
    step = 2 ** (limit / hessian).log2().round()
    return (values / step).round() * step


def _quantile_edges(column: Column, cells: Tensor, min_people: int, bins: int) -> list[float]:
    """Return the values that divide a number's histogram `cells` into bins with about equally many people.

    Cells join the current bin from the lowest up. The bin is closed once it has its share of the people who are not
    in an earlier bin, provided that it and the rest each have at least `min_people` people.
    """
    assert column.range, "models only have numbers with a range"
    low = column.range[0]
    span = column.range[1] - column.range[0]

    people_in_bin = 0.0
    people_left = float(cells.sum())  # in the current bin and above it
    edges = list[float]()
    for people, (cell_start, cell_end) in zip(cells.tolist(), pairwise(BORDERS.tolist()), strict=True):
        people_in_bin += people
        bins_left = bins - len(edges)
        is_full = people_in_bin >= max(min_people, people_left / bins_left)
        if is_full and people_left - people_in_bin >= min_people:
            edge = low + cell_end * span
            decimals = 1 - math.floor(math.log10((cell_end - cell_start) * span))  # two digits of the cell's width
            edges.append(math.ceil(edge) if column.type == "whole" else round(edge, decimals))
            people_left -= people_in_bin
            people_in_bin = 0.0
    return edges
