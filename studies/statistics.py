"""Counts, means, quartiles and histograms of all columns of a study."""

from __future__ import annotations

from collections.abc import Hashable

import numpy as np
import torch
from torch import Tensor

from murmur import Sent, Server, Tensors
from murmur.protocol.study_results import Summary
from murmur.studies import precise_sums
from murmur.studies.bins import cell_borders, count_cells
from murmur.studies.describe import described
from murmur.studies.design import Array, scaled
from murmur.studies.disclosure.analysis import Analysis, Census
from murmur.studies.disclosure.cells import Counts, SiteData, is_dominated, pairs

# N = rows, K = columns, C = cells of a column, O = categories of the outcome, Q = quartiles

CELLS = 64
BARS = 8
BORDERS = cell_borders(CELLS, 1)  # of the cells in which the first sum finds the quartiles
PARTS = 1024  # into which the next sum divides such a cell
QUARTILES = (0.25, 0.5, 0.75)
OCTAVES = 24  # of distances from a site's median, from the whole range down
HIDDEN = -1.0
ALL = "all rows"


class Statistics(Analysis):
    """Describe all columns of a dictionary: numbers with a range, and categories. most: of a site's sums.

    Small counts are hidden with their complements, and so is a column that few sites know.
    """

    kind = "statistics"
    most: float = 1e7

    @property
    def most_sums(self) -> int:
        return 3

    @property
    def crossed(self) -> list[str]:
        """The columns that are counted by outcome."""
        columns = self.about.columns
        outcome = self.about.outcome
        if not outcome or not columns[outcome].categories:
            return []
        return [name for name, column in columns.items() if column.categories and name != outcome]

    def rows(self, data: SiteData) -> dict[str, Array]:
        known = {f"known {name}": data.known(name) for name in self.about.columns}
        crossed = {f"crossed {name}": data.known(name, self.about.outcome) for name in self.crossed}
        return {ALL: data.known(), **known, **crossed}

    def cells(self, data: SiteData) -> dict[Hashable, list[Array]]:
        """The categories or bars of each column, then its missing values; and the groups that `begin` also checks."""
        cells: dict[Hashable, list[Array]] = {}
        for name, column in self.about.columns.items():
            rows = data.rows[f"known {name}"]
            size = len(column.categories) or BARS
            lines = data.columns[name] if column.categories else np.floor(self._places(data, name) * BARS)
            cells[name] = [*(rows & (lines == line) for line in range(size)), rows ^ data.rows[ALL]]
            cells["varied", name] = [data.unusual(name, rows, BARS)]
            if column.categories:
                cells["apart", name] = data.differing(cells[name][:size])
            else:
                cells["far", name] = _by_distance(self._places(data, name), rows)
        return cells

    def begin(self, server: Server, census: Census) -> None:
        rows = census.require(ALL, "a row", "wait for more rows")
        size = len(self.about.columns)
        columns = self.about.columns
        lines_KC = torch.full((size, CELLS + 1), HIDDEN, dtype=torch.float64)  # the last one: missing values
        known = torch.zeros(size).double()
        window = torch.zeros(size, 2).double()
        moments = torch.zeros(size).double()
        for at, (name, column) in enumerate(columns.items()):
            if f"known {name}" not in census.used:
                continue
            counts = census.cells[name]
            own = census.rows[f"known {name}"]
            small = counts.small()
            if column.categories and own.repeated:
                compared = torch.tensor(pairs(len(column.categories)), dtype=torch.int64).reshape(-1, 2)
                small[compared[census.cells["apart", name].small(1)]] = True
            hidden = counts.with_complements(small)
            shown = counts.rows.masked_fill(hidden, HIDDEN)
            lines_KC[at, : len(shown) - 1], lines_KC[at, -1], known[at] = shown[:-1], shown[-1], own.rows
            if column.categories:
                continue
            # With few different values, the mean and the deviation are equations for the hidden counts.
            moments[at] = not hidden.any() or bool(census.cells["varied", name].people >= own.limit)
            moments[at] *= not is_dominated(census.cells["far", name].people, own.limit)
            if own.people >= len(QUARTILES) * own.limit + own.limit:  # enough people on both sides of each quartile
                ranks = torch.cat(_ranks(own.rows[None])[:2], 1)[0]
                bars = torch.searchsorted(counts.rows[:-1].cumsum(0), ranks)
                window[at] = torch.stack([bars.min(), bars.max() + 1]) / BARS
        server.state |= {"rows": int(rows.rows), "lines": lines_KC, "known": known}
        server.state["lacking"] = [
            name for name in columns if f"known {name}" not in census.used and census.rows[f"known {name}"].widespread
        ]
        server.state["tables"] = [name for name in self.crossed if f"crossed {name}" in census.used]
        server.model |= Tensors(shown=(lines_KC != HIDDEN).long(), moments=moments, window=window)

    def declare(self, model: Tensors) -> dict[str, Sent]:
        size = len(self.about.columns)
        if "quartile_cells" in model:
            return {"fine": Sent((size, len(QUARTILES), PARTS), self.most)}
        sends = precise_sums.declare({"sum": (size,), "squares": (size,)}, self.most)
        for at, name in enumerate(self.crossed):
            shape = (len(self.about.columns[one].categories) + 1 for one in (name, self.about.outcome))
            sends[f"crossed/{at}"] = Counts.sent(*shape)
        return sends | {"coarse": Sent((size, len(BORDERS) - 1), self.most)}

    def compute(self, model: Tensors, data: SiteData) -> Tensors:
        values = list[Tensor]()
        middles = list[Array]()
        for at, (name, column) in enumerate(self.about.columns.items()):
            rows = data.rows[f"known {name}"]
            (low, high) = model["window"][at].tolist()
            values.append(torch.from_numpy(scaled(column, data.columns[name])[rows & bool(model["moments"][at])]))
            # Only the bars that have a quartile are divided further, so the coordinator can't locate an extreme value.
            middles.append(self._places(data, name)[rows & (high > 0)].clip(low, np.nextafter(high, 0)))
        if "quartile_cells" in model:
            return Tensors(fine=torch.stack([*map(_fine, middles, model["quartile_cells"])]))
        sums = precise_sums.split(
            sum=torch.stack([own.sum() for own in values]), squares=torch.stack([own.square().sum() for own in values])
        )
        sums |= {f"crossed/{at}": self._by_outcome(model, data, name) for at, name in enumerate(self.crossed)}
        return sums | {"coarse": torch.stack([count_cells(BORDERS, own) for own in middles])}

    def advance(self, server: Server, total: Tensors) -> Summary | None:
        """The first sum finds a cell next to each quartile, the second its value there, and the third its neighbour."""
        state = server.state
        model = server.model
        near, far, weight = _ranks(state["known"])
        if "quartile_cells" not in model:
            state["first"] = precise_sums.join(total.without("crossed/*"))
            state["by_outcome"] = {
                name: _without_small_lines(self.counts(server, total, f"crossed/{at}"), self._shown(model, name))
                for at, name in enumerate(self.crossed)
                if name in state["tables"] and self._has_tables(model)
            }
            model["quartile_cells"] = _cells_at(state["first"]["coarse"], near)
            return None
        first = state["first"]
        coarse = state["first"]["coarse"]
        near_KQ2 = state.setdefault("near", _values_at(coarse, near, total["fine"]))
        if not torch.equal(around := _cells_at(coarse, far), model["quartile_cells"]):
            model["quartile_cells"] = around
            return None
        sides = ((near_KQ2, 1 - weight), (_values_at(coarse, far, total["fine"]), weight))
        known = state["known"]
        mean = first["sum"] / known.clamp(min=1)
        published = Tensors(
            known=known,
            lines=state["lines"],
            moments=model["moments"],
            mean=mean,
            deviation=((first["squares"] - known * mean.square()) / (known - 1).clamp(min=1)).clamp(min=0).sqrt(),
            quartiles=model["window"][:, 1],
            neighbours=torch.stack([torch.cat([values, share[..., None]], 2) for values, share in sides], 2),
        )
        return Summary(
            kind=self.kind,
            study=self.study,
            dictionary=self.about.values,
            sites=len(server.asked),
            rows=state["rows"],
            columns=described(self.about, published, state["by_outcome"], state["lacking"], BARS),
            quartile_type=7,
            quartile_steps=CELLS * PARTS,
        )

    def _places(self, data: SiteData, name: str) -> Array:
        """(N,): a number's place in its range, from 0 to below 1."""
        return ((scaled(self.about.columns[name], data.columns[name]) + 1) / 2).clip(0, np.nextafter(1, 0))

    def _shown(self, model: Tensors, name: str) -> Tensor:
        """Whether the count of each category is shown."""
        return model["shown"][[*self.about.columns].index(name), : len(self.about.columns[name].categories)] > 0

    def _has_tables(self, model: Tensors) -> bool:
        """Their totals would reveal a hidden count of the outcome."""
        return bool(self._shown(model, self.about.outcome).all())

    def _by_outcome(self, model: Tensors, data: SiteData, name: str) -> Tensor:
        """(C + 1, O + 1, 4). The last line and column are what subtracting the table from its totals leaves."""
        outcome = self.about.outcome
        rows = data.rows[f"crossed {name}"] & self._has_tables(model)
        lines = [(data.columns[name] == code) & shown for code, shown in enumerate(self._shown(model, name).tolist())]
        outcomes = [data.columns[outcome] == code for code in range(len(self.about.columns[outcome].categories))]
        inside = rows & np.any(lines, 0)
        nobody = rows & False
        cells = [
            [*(rows & line & one for one in outcomes), line & (rows ^ data.rows[f"known {name}"])] for line in lines
        ]
        cells.append([*(one & (inside ^ data.rows[f"known {outcome}"]) for one in outcomes), nobody])
        return torch.stack([*map(data.count, cells)])


def _by_distance(places: Array, rows: Array) -> list[Array]:
    """The rows by their distance from the site's median, which halves from mask to mask."""
    distance = np.abs(places - (np.median(places[rows]) if rows.any() else 0))
    octaves = np.round(-np.log2(distance.clip(2.0**-OCTAVES)))
    return [rows & (octaves == at) for at in range(OCTAVES)]


def _without_small_lines(table: Counts, shown: Tensor) -> Tensor:
    """(C, O): the rows by category and outcome, without the lines that have or reveal a small count."""
    hidden = torch.cat([~shown | table[:-1].small(1).any(1), torch.tensor([True])])
    hidden = table.with_complements(hidden, 1)
    return table.rows.masked_fill(hidden[:, None], HIDDEN)[:-1, :-1]


def _fine(places: Array, around: Tensor) -> Tensor:
    """(Q, C): counts in the quartiles' cells, each divided again."""
    cells = BORDERS.searchsorted(places, "right") - 1
    return torch.stack([count_cells(_divided(cell), places[cells == cell]) for cell in around.long().tolist()])


def _divided(cell: int) -> Array:
    return np.linspace(BORDERS[cell], BORDERS[cell + 1], PARTS + 1)


def _ranks(rows: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """(K, Q) each: the ranks of the two values between which a quartile lies, from 1, and the second one's weight.

    Their weighted mean is the quartile of type 7, the default of R and NumPy.
    Source: Hyndman and Fan 1996, "Sample Quantiles in Statistical Packages", doi:10.2307/2684934.
    """
    rows = rows[:, None]
    shares = torch.tensor(QUARTILES, dtype=torch.float64)
    near = (rows * shares).ceil()
    exact = (rows - 1) * shares + 1
    return near, near + (exact - near).sign(), (exact - near).abs()


def _cells_at(coarse: Tensor, ranks: Tensor) -> Tensor:
    """(K, Q): the cell with the value of each rank."""
    cells = torch.searchsorted(coarse.cumsum(1), ranks).clamp(max=len(BORDERS) - 2)
    return (cells * coarse.any(1, keepdim=True)).double()


def _values_at(coarse: Tensor, ranks: Tensor, fine: Tensor) -> Tensor:
    """(K, Q, 2): the value of each rank, from -1 to 1, and its largest error. fine: (K, Q, C), counts in its cell."""
    cells = _cells_at(coarse, ranks).long()
    inside = ranks - (coarse.cumsum(1) - coarse).gather(1, cells)
    parts = torch.searchsorted(fine.cumsum(2), inside[..., None])[..., 0].clamp(max=PARTS - 1)
    borders = torch.from_numpy(BORDERS)
    width = (borders[cells + 1] - borders[cells]) / PARTS
    return torch.stack([2 * (borders[cells] + (parts + 0.5) * width) - 1, width], 2)
