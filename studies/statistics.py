"""Counts, means, quartiles and histograms of all columns of a study from two or three masked sums."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from murmur import Algorithm, Ask, Sent, Server, Site, Tensors
from murmur.protocol.studies import FEWEST_SITES
from murmur.protocol.study_results import RESULT, Summary
from murmur.studies import precise_sums
from murmur.studies.bins import cell_borders, count_cells
from murmur.studies.describe import described
from murmur.studies.design import Array, scaled
from murmur.studies.result import read_dictionary, written
from murmur.studies.site import has_enough, study_columns
from murmur.tables.columns import Column
from murmur.tables.study import Study

# N = rows, K = columns, C = cells of a column, B = bars of a histogram, O = categories of the outcome,
# Q = quartiles

CELLS, BARS = 64, 8
BORDERS = cell_borders(CELLS, 1)  # of the cells in which the first sum finds the quartiles
QUARTILES = (0.25, 0.5, 0.75)
SMALL = 5  # smaller counts are hidden
HIDDEN = -1.0


class Statistics(Algorithm):
    """Describe all columns of a dictionary.

    study: SHA-256 of the dictionary that sites must have accepted. dictionary: the columns to describe, as JSON:
    numbers with a range, and categories. The last version has the `result`, a `Summary` as JSON. Counts below 5
    are hidden, and so is another one where the total would tell them, and a column that fewer than three sites know.
    """

    kind = "statistics"
    study: str = ""
    dictionary: str = ""
    most: float = 1e7
    weighting = "sum"

    @property
    def about(self) -> Study:
        return read_dictionary(self.dictionary)

    def ask(self, server: Server) -> Ask | None:
        server.model = server.model or Tensors(start=torch.zeros(()))
        return None if RESULT in server.model and not server.state else Ask()

    def sends(self, model: Tensors) -> dict[str, Sent]:
        about = self.about
        size, outcomes = len(about.columns), _outcomes(about)
        if not _is_first(model):
            return {"fine": Sent((size, 3, CELLS), self.most)}
        shapes: dict[str, tuple[int, ...]] = {"total": (), "cells": (size, CELLS), "coarse": (size, len(BORDERS) - 1)}
        shapes |= dict.fromkeys(("known", "sites"), (size,))
        shapes |= {"by_outcome": (size, CELLS, outcomes)} if outcomes else {}
        counts = {name: Sent(shape, self.most) for name, shape in shapes.items()}
        return counts | precise_sums.declare({"sum": (size,), "squares": (size,)}, self.most)

    def work(self, site: Site) -> Tensors:
        about = self.about
        encoded = study_columns(site, [*about.columns], self.study)
        values = torch.stack(
            [torch.from_numpy(scaled(column, encoded[name])) for name, column in about.columns.items()], 1
        )
        if not _is_first(site.before):
            around = site.before["around"]
            return Tensors(fine=torch.stack([_fine(values[:, k], around[k]) for k in range(len(about.columns))]))
        known = ~values.isnan()
        filled = values.nan_to_num()
        cells = [_cells(values[:, k], column) for k, column in enumerate(about.columns.values())]
        sums = Tensors(
            total=torch.tensor(len(values)),
            known=known.sum(0),
            sites=torch.tensor([has_enough(encoded, rows) for rows in known.numpy().T]),
            coarse=torch.stack([count_cells(BORDERS, _places(column)) for column in values.T]),
            **precise_sums.split(sum=filled.sum(0), squares=filled.square().sum(0)),
            cells=torch.stack([_counts(column[known[:, k]]) for k, column in enumerate(cells)]),
        )
        if outcomes := _outcomes(about):
            outcome = torch.from_numpy(encoded[about.outcome])
            of_each = [
                [_counts(column[known[:, k] & (outcome == o)]) for o in range(outcomes)]
                for k, column in enumerate(cells)
            ]
            sums["by_outcome"] = torch.stack([torch.stack(column, 1) for column in of_each])
        return sums

    def step(self, server: Server, mean: Tensors) -> None:
        """The first sum finds a cell next to each quartile, the second its value there, and the third its neighbour.

        A run of an earlier release ends after the second, so that one also has a result: that value, type 1.
        """
        state, model = server.state, server.model
        if server.round == 1:
            state["first"] = first = precise_sums.join(mean)
            server.model = Tensors({**model, "around": _cells_at(first, _ranks(first)[0])})
            return
        first: Tensors = state["first"]
        near, far, weight = _ranks(first)
        if server.round == 2:
            state["near"] = _values_at(first, near, mean["fine"])
        near_KQ2, around = state["near"], _cells_at(first, far)
        if finished := torch.equal(around, model["around"]):
            far_KQ2 = _values_at(first, far, mean["fine"])
            state.clear()
        else:
            far_KQ2, weight = near_KQ2, weight * 0
        pairs = ((near_KQ2, 1 - weight), (far_KQ2, weight))
        neighbours = torch.stack([torch.cat([values, share[..., None]], 2) for values, share in pairs], 2)
        result = Summary(
            kind=self.kind,
            study=self.study,
            dictionary=self.about.values,
            sites=len(server.asked),
            rows=int(first["total"]),
            columns=described(self.about, self._published(first, neighbours)),
            quartile_type=7 if finished else 1,
        )
        server.model = Tensors({**model, "around": around, **written(result)})

    def _published(self, first: Tensors, neighbours: Tensor) -> Tensors:
        """neighbours: (K, Q, 2, 3), the value, largest error and weight of both neighbours of each quartile."""
        known, cells = first["known"], first["cells"]
        average = first["sum"] / known.clamp(min=1)
        spread = ((first["squares"] - known * average.square()) / (known - 1).clamp(min=1)).clamp(min=0).sqrt()
        numbers = torch.tensor([not column.categories for column in self.about.columns.values()])
        published = Tensors(
            known=known,
            mean=average,
            deviation=spread,
            neighbours=neighbours,
            bars=torch.stack([_hide(row) for row in cells.reshape(len(known), BARS, -1).sum(2)]),
            categories=torch.stack([_hide(row) for row in cells]),
        )
        if "by_outcome" in first:
            published["by_outcome"] = torch.stack([_hide_rows(table) for table in first["by_outcome"]])
            if first["sites"][[*self.about.columns].index(self.about.outcome)] < FEWEST_SITES:
                published["by_outcome"][:] = HIDDEN
        for name, tensor in published.items():
            tensor[first["sites"] < FEWEST_SITES] = HIDDEN
            if name in ("categories", "by_outcome"):
                tensor[numbers] = HIDDEN
            elif name != "known":
                tensor[~numbers] = HIDDEN
        return published


def _is_first(model: Tensors) -> bool:
    """Whether this is the first sum. Decided by a name, because both sides know only names and shapes."""
    return "around" not in model


def _outcomes(about: Study) -> int:
    """The number of the outcome's categories, 0 if it has none."""
    return len(about.columns[about.outcome].categories) if about.outcome else 0


def _cells(values: Tensor, column: Column) -> Tensor:
    """The cell of each value, NaN where it is missing."""
    return values if column.categories else (values + 1) / 2 * CELLS


def _counts(cells: Tensor) -> Tensor:
    return torch.bincount(cells.long().clamp(0, CELLS - 1), minlength=CELLS)


def _places(values: Tensor) -> Array:
    """The known values of a scaled column, from 0 to 1."""
    return ((values[~values.isnan()].numpy() + 1) / 2).clip(0, np.nextafter(1, 0))


def _fine(values: Tensor, around: Tensor) -> Tensor:
    """(3, C): counts in the quartiles' cells, each divided again; none for a hidden column."""
    places = _places(values)
    cells = BORDERS.searchsorted(places, "right") - 1
    return torch.stack([count_cells(_divided(cell), places[cells == cell]) for cell in around.long().tolist()])


def _divided(cell: int) -> Array:
    return np.linspace(BORDERS[cell], BORDERS[cell + 1], CELLS + 1)


def _ranks(first: Tensors) -> tuple[Tensor, Tensor, Tensor]:
    """(K, Q) each: the ranks of the two values between which a quartile lies, from 1, and the second one's weight.

    The first is the quartile of type 1, and their weighted mean that of type 7, the default of R and NumPy.
    Source: Hyndman and Fan 1996, "Sample Quantiles in Statistical Packages", doi:10.2307/2684934.
    """
    rows, shares = first["coarse"].sum(1, keepdim=True), torch.tensor(QUARTILES, dtype=torch.float64)
    near, exact = (rows * shares).ceil(), (rows - 1) * shares + 1
    return near, near + (exact - near).sign(), (exact - near).abs()


def _cells_at(first: Tensors, ranks: Tensor) -> Tensor:
    """(K, Q): the cell with the value of each rank; none for a hidden column, so that nothing is sent."""
    cells = torch.searchsorted(first["coarse"].cumsum(1), ranks).clamp(max=len(BORDERS) - 2).double()
    return torch.where(first["sites"][:, None] < FEWEST_SITES, HIDDEN, cells)


def _values_at(first: Tensors, ranks: Tensor, fine: Tensor) -> Tensor:
    """(K, Q, 2): the value of each rank, from -1 to 1, and its largest error. fine: (K, Q, C), counts in its cell."""
    cells, coarse = _cells_at(first, ranks).long().clamp(min=0), first["coarse"]
    inside = ranks - (coarse.cumsum(1) - coarse).gather(1, cells)
    parts = torch.searchsorted(fine.cumsum(2), inside[..., None])[..., 0].clamp(max=CELLS - 1)
    borders = torch.from_numpy(BORDERS)
    width = (borders[cells + 1] - borders[cells]) / CELLS
    return torch.stack([2 * (borders[cells] + (parts + 0.5) * width) - 1, width], 2)


def _hide(counts: Tensor) -> Tensor:
    """Hide small counts, and one more if the total would reveal a single hidden one."""
    small = (counts > 0) & (counts < SMALL)
    if int(small.sum()) == 1 and bool(((counts > 0) & ~small).any()):
        others = torch.where((counts > 0) & ~small, counts, torch.inf)
        small[int(others.argmin())] = True
    return torch.where(small, HIDDEN, counts)


def _hide_rows(table: Tensor) -> Tensor:
    """(C, O): counts without the rows that have a small one; and without one more row if the totals would tell it."""
    filled = (table > 0).any(1)
    hidden = filled & ((table > 0) & (table < SMALL)).any(1)
    if int(hidden.sum()) == 1 and bool((filled & ~hidden).any()):
        totals = torch.where(filled & ~hidden, table.sum(1), torch.inf)
        hidden[int(totals.argmin())] = True
    return torch.where(hidden[:, None], HIDDEN, table)
