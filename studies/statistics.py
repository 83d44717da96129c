"""Counts, means, quartiles and histograms of all columns of a study.

    totals      One sum: the values and their squares, the tables by outcome, and a coarse histogram of each number.
    quartiles   One or two sums: fine histograms of the coarse cells that contain the values next to each quartile.

Each phase has a `_declare_…` for what leaves a site, a `_sum_…` that computes it, and a `_step_…` for the server.
A column's *lines* are its categories, or the bars of its histogram, and then its missing values. They are counted by
disclosure control. From these counts, `begin` writes into the model what sites may send for each column:

    shown     (K, CELLS + 1) 1 for each line whose count is published
    moments   (K,) 1 if the mean and the standard deviation are published
    window    (K, 2) the part of the range, from 0 to 1, whose bars contain the quartiles; zeros if there are none
"""

from collections.abc import Hashable, Mapping
from enum import StrEnum, auto
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from murmur import Sent, Server, Tensors
from murmur.protocol.study_results import Summary
from murmur.protocol.study_results.summary import QUARTERS
from murmur.studies import precise_sums
from murmur.studies.bins import cell_borders, count_cells
from murmur.studies.describe import summarize_columns
from murmur.studies.design import Array, scale_column
from murmur.studies.disclosure.analysis import Analysis, Census
from murmur.studies.disclosure.cells import Counts, SiteData, is_dominated, pairs
from murmur.studies.disclosure.levels import Levels
from murmur.tables.columns import Column

# N = rows, K = columns, C = categories or cells of a column, O = categories of the outcome, Q = quartiles

CELLS = 64
BARS = 8
BORDERS = cell_borders(CELLS, per_octave=1)  # of the coarse cells, in which the first sum finds the quartiles
PARTS = 1024  # into which the next sum divides such a cell
QUARTILES = (0.25, 0.5, 0.75)
OCTAVES = 24  # of distances from a site's median, from the whole range down
ROUNDING_ERROR = 1e-14  # of a sum of squares, as a share of it
HIDDEN = -1.0  # instead of a suppressed count
ALL = "all rows"
QUARTILE_CELLS = "quartile_cells"  # (K, Q) the coarse cells to divide; its presence in the model marks the phase


class Phase(StrEnum):
    """The phases of the statistics, in their order. The module's docstring describes them."""

    TOTALS = auto()
    QUARTILES = auto()


def phase_of(model: Mapping[str, Tensor]) -> Phase:
    """Return the phase of the round that starts from this model."""
    return Phase.QUARTILES if QUARTILE_CELLS in model else Phase.TOTALS


class _Ranks(NamedTuple):
    """The ranks, from 1, of the two values between which each quartile lies. All three tensors are (K, Q)."""

    near: Tensor
    far: Tensor  # next to `near`, or the same if the quartile is a single value
    far_weight: Tensor  # in the quartile, which is the weighted mean of the two values


class Statistics(Analysis):
    """A description of all columns of a dictionary: numbers with a range, and categories.

    Small counts are suppressed with their complements, and so is a column that few sites know.

    Attributes:
        most: A bound on a site's sums.
    """

    kind = "statistics"
    most: float = 1e7

    @property
    def most_sums(self) -> int:
        return 3

    @property
    def crossed(self) -> list[str]:
        """The columns that are counted by outcome."""
        columns = self.parsed_dictionary.columns
        outcome = self.parsed_dictionary.outcome
        if not outcome or not columns[outcome].categories:
            return []
        return [name for name, column in columns.items() if column.categories and name != outcome]

    # Disclosure control, before the first phase

    def rows(self, data: SiteData) -> dict[str, Array]:
        known = {f"known {name}": data.known(name) for name in self.parsed_dictionary.columns}
        crossed = {f"crossed {name}": data.known(name, self.parsed_dictionary.outcome) for name in self.crossed}
        return {ALL: data.known(), **known, **crossed}

    def enclosing_sets(self) -> dict[str, str]:
        known = {f"known {name}": ALL for name in self.parsed_dictionary.columns}
        return known | {f"crossed {name}": ALL for name in self.crossed}

    def cells(self, data: SiteData) -> dict[Hashable, list[Array]]:
        """Return each column's lines under its name, and the other groups that `begin` checks.

        These are the rows outside the site's one, two or `BARS` most common values ("varied"), the people who differ
        between two categories ("apart"), a number's rows by their distance from the site's median ("far"), and the rows
        that make it vary within its bars ("within bars").
        """
        cells: dict[Hashable, list[Array]] = {}
        for name, column in self.parsed_dictionary.columns.items():
            known_rows = data.rows[f"known {name}"]
            line_of_row = data.columns[name] if column.categories else np.floor(self._positions(data, name) * BARS)
            lines = [known_rows & (line_of_row == line) for line in range(len(column.categories) or BARS)]
            missing_rows = known_rows ^ data.rows[ALL]

            cells[name] = [*lines, missing_rows]
            cells["varied", name] = [data.unusual(name, known_rows, usual) for usual in (1, 2, BARS)]
            if column.categories:
                cells["apart", name] = data.differing(lines)
            else:
                cells["far", name] = _by_distance(self._positions(data, name), known_rows)
                cells["within bars", name] = _variation_within_bars(data, name, lines)
        return cells

    def begin(self, server: Server, census: Census) -> None:
        """Decide for each column which counts, moments and quartiles are published, and keep the published counts."""
        all_rows = census.require(ALL, "a row", "wait for more rows")
        columns = self.parsed_dictionary.columns
        lines_KC = torch.full((len(columns), CELLS + 1), HIDDEN, dtype=torch.float64)  # missing values come last
        known_K = torch.zeros(len(columns), dtype=torch.float64)
        moments_K = torch.zeros(len(columns), dtype=torch.float64)
        window_K2 = torch.zeros(len(columns), 2, dtype=torch.float64)
        lacking: list[str] = []

        for index, (name, column) in enumerate(columns.items()):
            known = census.rows[f"known {name}"]
            if f"known {name}" not in census.used:  # disclosure control withholds the column
                # If enough people at enough sites have a value, the cause is a site with few or no values in this
                # column: the difference from other columns would reveal that site's totals.
                if known.has_enough_people_for_sum:
                    lacking.append(name)
                continue

            hidden = _lines_to_suppress(census, name, len(column.categories))
            published = census.cells[name].rows.masked_fill(hidden, HIDDEN)
            lines_KC[index, : len(published) - 1] = published[:-1]
            lines_KC[index, -1] = published[-1]
            known_K[index] = known.rows
            if not column.categories:
                moments_K[index] = _may_publish_moments(census, name, hidden)
                window_K2[index] = _quartile_window(known, census.cells[name])
                if moments_K[index] and _moments_divide_bars(census, name, column):
                    lines_KC[index, :BARS] = HIDDEN

        server.state |= {
            "rows": int(all_rows.rows),
            "people": int(all_rows.people),
            "lines": lines_KC,
            "known": known_K,
            "lacking": lacking,
            "rare_levels": [name for name in self.crossed if census.cells[name].small()[:-1].any()],
            "tables": [name for name in self.crossed if f"crossed {name}" in census.used],
        }
        server.model |= Tensors(shown=(lines_KC != HIDDEN).long(), moments=moments_K, window=window_K2)

    # Each round goes to the functions of its phase

    def declare(self, model: Tensors) -> dict[str, Sent]:
        match phase_of(model):
            case Phase.TOTALS:
                return self._declare_totals()
            case Phase.QUARTILES:
                return self._declare_quartiles()

    def compute(self, model: Tensors, data: SiteData) -> Tensors:
        match phase_of(model):
            case Phase.TOTALS:
                return self._sum_totals(model, data)
            case Phase.QUARTILES:
                return self._sum_quartiles(model, data)

    def advance(self, server: Server, total: Tensors) -> Summary | None:
        match phase_of(server.model):
            case Phase.TOTALS:
                return self._step_totals(server, total)
            case Phase.QUARTILES:
                return self._step_quartiles(server, total)

    # Phase.TOTALS

    def _declare_totals(self) -> dict[str, Sent]:
        columns = self.parsed_dictionary.columns
        declaration = precise_sums.declare({"sum": (len(columns),), "squares": (len(columns),)}, self.most)
        for index, name in enumerate(self.crossed):
            category_count = len(columns[name].categories)
            outcome_count = len(columns[self.parsed_dictionary.outcome].categories)
            declaration[f"crossed/{index}"] = Counts.sent(category_count + 1, outcome_count + 1)
        declaration["coarse"] = Sent((len(columns), len(BORDERS) - 1), self.most)
        return declaration

    def _sum_totals(self, model: Tensors, data: SiteData) -> Tensors:
        """Return a site's sums of scaled values and of their squares, its tables by outcome and its coarse histograms.

        A column whose moments are not published contributes no values.
        """
        scaled_columns: list[Tensor] = []
        for index, (name, column) in enumerate(self.parsed_dictionary.columns.items()):
            rows = data.rows[f"known {name}"] & bool(model["moments"][index])
            scaled_columns.append(torch.from_numpy(scale_column(column, data.columns[name])[rows]))

        sums = precise_sums.whole_and_fraction(
            sum=torch.stack([values.sum() for values in scaled_columns]),
            squares=torch.stack([values.square().sum() for values in scaled_columns]),
        )
        for index, name in enumerate(self.crossed):
            sums[f"crossed/{index}"] = self._count_by_outcome(model, data, name)
        histograms = [count_cells(BORDERS, positions) for positions in self._positions_in_windows(model, data)]
        sums["coarse"] = torch.stack(histograms)
        return sums

    def _step_totals(self, server: Server, total: Tensors) -> None:
        """Keep the sums, suppress small lines of the tables by outcome, and find a coarse cell for each quartile."""
        state = server.state
        model = server.model
        state["first"] = precise_sums.join(total.without("crossed/*"))

        state["by_outcome"] = {}
        for index, name in enumerate(self.crossed):
            if name in state["tables"] and self._has_tables(model):
                table = self.counts(server, total, f"crossed/{index}")
                published = self._published_categories(model, name)
                has_rare_level = name in state["rare_levels"]
                state["by_outcome"][name] = _without_small_lines(table, published, has_rare_level=has_rare_level)

        model[QUARTILE_CELLS] = _cells_at(state["first"]["coarse"], _quartile_ranks(state["known"]).near)

    def _count_by_outcome(self, model: Tensors, data: SiteData, name: str) -> Tensor:
        """Return a site's (C + 1, O + 1, 4) counts of a column's published categories by outcome.

        The last line and the last column are what a reader gets by subtracting the table from its totals, which are
        the published counts of the outcome and of the column. They must not be small groups either.
        """
        outcome = self.parsed_dictionary.outcome
        table_rows = data.rows[f"crossed {name}"] & self._has_tables(model)
        is_published = self._published_categories(model, name).tolist()
        categories = [(data.columns[name] == code) & published for code, published in enumerate(is_published)]
        outcome_count = len(self.parsed_dictionary.columns[outcome].categories)
        outcomes = [data.columns[outcome] == code for code in range(outcome_count)]

        lines: list[list[Array]] = []
        # Each rest has the rows that are in only one of two sets. Padding can remove people from either set.
        rest_of_column = table_rows ^ data.rows[f"known {name}"]
        for category in categories:
            by_outcome = [table_rows & category & has_outcome for has_outcome in outcomes]
            lines.append([*by_outcome, category & rest_of_column])

        in_table = table_rows & np.any(categories, 0)
        rest_of_outcome = in_table ^ data.rows[f"known {outcome}"]
        no_rows = np.zeros_like(table_rows)
        lines.append([*(has_outcome & rest_of_outcome for has_outcome in outcomes), no_rows])
        return torch.stack([data.count(line) for line in lines])

    def _published_categories(self, model: Tensors, name: str) -> Tensor:
        """Return whether the count of each of a column's categories is published."""
        index = [*self.parsed_dictionary.columns].index(name)
        category_count = len(self.parsed_dictionary.columns[name].categories)
        return model["shown"][index, :category_count] > 0

    def _has_tables(self, model: Tensors) -> bool:
        """Return whether there are tables by outcome. Their totals would reveal a suppressed count of the outcome."""
        return bool(self._published_categories(model, self.parsed_dictionary.outcome).all())

    # Phase.QUARTILES

    def _declare_quartiles(self) -> dict[str, Sent]:
        return {"fine": Sent((len(self.parsed_dictionary.columns), len(QUARTILES), PARTS), self.most)}

    def _sum_quartiles(self, model: Tensors, data: SiteData) -> Tensors:
        columns = zip(self._positions_in_windows(model, data), model[QUARTILE_CELLS], strict=True)
        return Tensors(fine=torch.stack([_fine_histograms(positions, cells) for positions, cells in columns]))

    def _step_quartiles(self, server: Server, total: Tensors) -> Summary | None:
        """Find the two values between which each quartile lies, and return the result once both are known.

        The first sum gives the near value. If any far value is in another coarse cell, it takes a second sum.
        """
        state = server.state
        model = server.model
        coarse = state["first"]["coarse"]
        ranks = _quartile_ranks(state["known"])
        # A second sum has the histograms for the far values, so the near values of the first sum are kept.
        near_KQ2 = state.setdefault("near", _values_at(coarse, ranks.near, total["fine"]))

        far_cells = _cells_at(coarse, ranks.far)
        if not torch.equal(far_cells, model[QUARTILE_CELLS]):
            model[QUARTILE_CELLS] = far_cells
            return None

        far_KQ2 = _values_at(coarse, ranks.far, total["fine"])
        near_KQ3 = torch.cat([near_KQ2, (1 - ranks.far_weight)[..., None]], 2)
        far_KQ3 = torch.cat([far_KQ2, ranks.far_weight[..., None]], 2)
        return self._result(server, neighbours=torch.stack([near_KQ3, far_KQ3], 2))

    def _result(self, server: Server, neighbours: Tensor) -> Summary:
        """Return the statistics in the dictionary's units.

        Args:
            server: The server after the last sum.
            neighbours: (K, Q, 2, 3) the two values next to each quartile, each with its largest error and its weight.
        """
        state = server.state
        known = state["known"]
        # "first" has the sums of the phase "totals", of values that are scaled to a range from -1 to 1.
        mean = state["first"]["sum"] / known.clamp(min=1)
        squared_deviations = state["first"]["squares"] - known * mean.square()
        is_constant = squared_deviations <= ROUNDING_ERROR * state["first"]["squares"]
        variance = (squared_deviations / (known - 1).clamp(min=1)).masked_fill(is_constant, 0)
        published = Tensors(
            known=known,
            lines=state["lines"],
            moments=server.model["moments"],
            mean=mean,
            deviation=variance.sqrt(),
            # Only a flag for whether the quartiles are published: the window's end is 0 if they are not.
            # `summarize_columns` computes their values from `neighbours`.
            quartiles=server.model["window"][:, 1],
            neighbours=neighbours,
        )
        people = {"people": state["people"]} if state["people"] < state["rows"] else {}
        return Summary(
            kind=self.kind,
            study=self.study,
            dictionary=self.parsed_dictionary.values,
            sites=len(server.asked),
            rows=state["rows"],
            **people,
            columns=summarize_columns(self.parsed_dictionary, published, state["by_outcome"], state["lacking"], BARS),
            quartile_type=7,  # the default of R and NumPy
            quartile_steps=CELLS * PARTS,  # quartiles are exact to the range divided by this
        )

    # Used in several phases

    def _positions(self, data: SiteData, name: str) -> Array:
        """Return the (N,) position of a number in its range, from 0 to below 1."""
        centred = scale_column(self.parsed_dictionary.columns[name], data.columns[name])
        return ((centred + 1) / 2).clip(0, np.nextafter(1, 0))

    def _positions_in_windows(self, model: Tensors, data: SiteData) -> list[Array]:
        """Return each column's known positions, clipped to its window. A column without quartiles has none.

        Only the bars that have a quartile are divided further, so the coordinator can't locate an extreme value.
        """
        columns: list[Array] = []
        for index, name in enumerate(self.parsed_dictionary.columns):
            low, high = model["window"][index].tolist()
            rows = data.rows[f"known {name}"] & (high > 0)
            columns.append(self._positions(data, name)[rows].clip(low, np.nextafter(high, 0)))
        return columns


def _by_distance(positions: Array, rows: Array) -> list[Array]:
    """Return masks of the rows by their distance from the site's median, which halves from mask to mask."""
    median = np.median(positions[rows]) if rows.any() else 0
    distance = np.abs(positions - median)
    octaves = np.round(-np.log2(distance.clip(2.0**-OCTAVES)))
    return [rows & (octaves == octave) for octave in range(OCTAVES)]


def _variation_within_bars(data: SiteData, name: str, bars: list[Array]) -> list[Array]:
    """Return, for each bar, the rows without which this bar would have at most two values, and each other bar one."""
    beyond_one_value = np.logical_or.reduce([data.unusual(name, bar) for bar in bars])
    return [(beyond_one_value & ~bar) | data.unusual(name, bar, usual=2) for bar in bars]


def _moments_divide_bars(census: Census, name: str, column: Column) -> bool:
    """Return whether a number's histogram, mean and SD together could give a sum over a small part of a bar.

    The mean and the SD are two equations for the counts of the values within bars. They isolate no small group if at
    least two such counts remain unknown without that group. A site only knows its own values, so it may count too few
    people, and even a count of 0 is not safe.
    """
    assert column.range, "only numbers with a range have statistics"
    low, high = column.range
    if column.type == "whole" and high - low < BARS:
        return False  # each value has its own bar
    variation = census.cells["within bars", name]
    return bool((variation.small() | (variation.people == 0)).any())


def _lines_to_suppress(census: Census, name: str, category_count: int) -> Tensor:
    """Return the mask of a column's small lines, the partners of its small categories, and their complements.

    If people have several rows, two categories that differ by too few people, such as two visits, are small too.
    """
    lines = census.cells[name]
    small = lines.small()
    if category_count and lines.repeated_rows:
        compared_pairs = torch.tensor(pairs(category_count), dtype=torch.int64).reshape(-1, 2)
        too_similar = census.cells["apart", name].small()
        small[compared_pairs[too_similar]] = True
    if category_count:
        small[:-1] = Levels.of(lines[:-1])._replace(is_rare=small[:-1]).with_partners()
    return lines.with_complements(small)


def _may_publish_moments(census: Census, name: str, hidden_lines: Tensor) -> bool:
    """Return whether a number's mean and standard deviation reveal neither a suppressed count nor a few extremes."""
    varied = census.cells["varied", name]
    # With few different values, the mean and the standard deviation are equations for the suppressed counts.
    if hidden_lines.any() and varied.people[-1] < varied.limit:
        return False
    # If nearly everyone has one of two values, they give a sum over the others.
    if varied[:-1].small().any():
        return False
    return not is_dominated(census.cells["far", name].people, varied.limit)


def _quartile_window(known: Counts, lines: Counts) -> Tensor:
    """Return the start and end, from 0 to 1, of the bars that contain a number's quartiles.

    Both are 0 unless there are enough people on both sides of each quartile.
    """
    if known.people < QUARTERS * known.limit:
        return torch.zeros(2)
    ranks = _quartile_ranks(known.rows[None])
    needed_ranks = torch.cat([ranks.near[0], ranks.far[0]])
    bars = torch.searchsorted(lines.rows[:-1].cumsum(0), needed_ranks)
    return torch.stack([bars.min(), bars.max() + 1]) / BARS


def _without_small_lines(table: Counts, published_C: Tensor, *, has_rare_level: bool) -> Tensor:
    """Return the (C, O) rows by category and outcome, with `HIDDEN` in the lines that have or reveal a small count.

    Args:
        table: (C + 1, O + 1) the counts, with a last line and column for the rest of the published totals.
        published_C: Whether each category's own count is published.
        has_rare_level: Whether some are suppressed as small. Their outcomes are not counted, and may be rare too.
    """
    levels = Levels.of(table[:-1, :-1])
    may_be_rare = table[:-1].small().any(1) | (~published_C & has_rare_level)
    rest_is_hidden = torch.tensor([True])
    hidden = torch.cat([~published_C | levels._replace(is_rare=may_be_rare).with_partners(), rest_is_hidden])
    hidden = table.with_complements(hidden)
    return table.rows.masked_fill(hidden[:, None], HIDDEN)[:-1, :-1]


def _fine_histograms(positions: Array, cells_Q: Tensor) -> Tensor:
    """Return the (Q, PARTS) counts of the positions in equal parts of each of these coarse cells."""
    cell_of_position = BORDERS.searchsorted(positions, "right") - 1
    histograms: list[Tensor] = []
    for cell in cells_Q.long().tolist():
        part_borders = np.linspace(BORDERS[cell], BORDERS[cell + 1], PARTS + 1)
        histograms.append(count_cells(part_borders, positions[cell_of_position == cell]))
    return torch.stack(histograms)


def _quartile_ranks(rows_K: Tensor) -> _Ranks:
    """Return the ranks for the quartiles of type 7, the default of R and NumPy, of columns with these numbers of rows.

    Source: Hyndman and Fan 1996, "Sample Quantiles in Statistical Packages", doi:10.2307/2684934.
    """
    rows = rows_K[:, None]
    shares = torch.tensor(QUARTILES, dtype=torch.float64)
    near = (rows * shares).ceil()
    exact_rank = (rows - 1) * shares + 1
    offset = exact_rank - near
    return _Ranks(near, far=near + offset.sign(), far_weight=offset.abs())


def _cells_at(coarse_KC: Tensor, ranks_KQ: Tensor) -> Tensor:
    """Return the (K, Q) coarse cell that contains the value of each rank, or 0 for a column without a histogram."""
    cells = torch.searchsorted(coarse_KC.cumsum(1), ranks_KQ).clamp(max=len(BORDERS) - 2)
    return cells.where(coarse_KC.any(1, keepdim=True), 0).double()


def _values_at(coarse_KC: Tensor, ranks_KQ: Tensor, fine: Tensor) -> Tensor:
    """Return (K, Q, 2): the scaled value of each rank, from -1 to 1, and its largest error.

    Args:
        coarse_KC: The coarse histogram of each column.
        ranks_KQ: The ranks to look up, from 1.
        fine: (K, Q, PARTS) the histogram of the coarse cell that contains each rank.
    """
    cells = _cells_at(coarse_KC, ranks_KQ).long()
    rows_below = coarse_KC.cumsum(1) - coarse_KC
    rank_in_cell = ranks_KQ - rows_below.gather(1, cells)
    parts = torch.searchsorted(fine.cumsum(2), rank_in_cell[..., None])[..., 0].clamp(max=PARTS - 1)

    borders = torch.from_numpy(BORDERS)
    part_width = (borders[cells + 1] - borders[cells]) / PARTS
    position = borders[cells] + (parts + 0.5) * part_width
    return torch.stack([2 * position - 1, part_width], 2)  # scaling doubles the error of half a part
