"""Table 1 by site: each site that shares its totals describes its own rows, under the rules of `disclosure/by_site`.

A site suppresses what `Statistics` would suppress if it had only this site's rows. The server then suppresses more,
until the total minus the published sites shows no small group. A column's *lines* are as in `Statistics`, except that a
number has only that of its missing values.
"""

import random
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from murmur import Sent, Server, Tensors
from murmur.protocol.study_results import HIDDEN_COLUMNS, ColumnSummary, Group
from murmur.tables.columns import Column

from . import precise_sums
from .disclosure import by_site
from .disclosure.analysis import SITE_IDS, Census, limit_of
from .disclosure.by_site import SITE_NAMES
from .disclosure.cells import MOST, SiteData
from .statistics import ALL, CELLS, HIDDEN, QUARTILES, Statistics

# S = sites, K = columns, L = lines of a column, of which the last has its missing values

LINES = CELLS + 1
MOST_VALUE = 2.0**46
DIGITS = 10  # of a site's statistics; further ones are the noise of the sum


class _Own(NamedTuple):
    """A site's statistics, which it sends in its block. All are 0 if it has too few people to be named.

    Attributes:
        rows: The number of its rows.
        size: Its `by_site.size`.
        known: (K,) 1 if enough people have a value.
        lines: (K, L) the counts, or `HIDDEN`.
        moments: (K, 3) 1 if they are published, the mean and the standard deviation.
        quartiles: (K, 4) 1 if they are published, and the three values.
    """

    rows: Tensor
    size: Tensor
    known: Tensor
    lines: Tensor
    moments: Tensor
    quartiles: Tensor


class _Rest(NamedTuple):
    """What the sites that are not named say without their names. Each field is summed over them.

    Attributes:
        small: (K, L) 1 for a line with too few people.
        common: (K, L) 1 for a line with enough.
        silent_lines: (K, L) 1 for a line in which a silent site has anyone.
        silent_values: (K,) 1 if a silent site has any value.
        few_values: (K,) 1 if the site has values, but too few for statistics.
        unusual_values: (K,) 1 if it has enough, but a number's moments would show a few people.
        few_rows: 1 if the site has rows, but too few to be named.
    """

    small: Tensor
    common: Tensor
    silent_lines: Tensor
    silent_values: Tensor
    few_values: Tensor
    unusual_values: Tensor
    few_rows: Tensor


def declare(model: Tensors, column_count: int) -> dict[str, Sent]:
    """Return the declaration of `compute`."""
    site_count = len(model[SITE_IDS])
    own = _empty_own(column_count)._asdict()
    shapes = {f"own/{name}": (site_count, *values.shape) for name, values in own.items()}
    rest = {f"rest/{name}": Sent(values.shape, MOST) for name, values in _empty_rest(column_count)._asdict().items()}
    return precise_sums.declare(shapes, MOST_VALUE) | rest


def compute(statistics: Statistics, model: Tensors, data: SiteData) -> Tensors:
    """Return a site's block if it may be named, and otherwise its part of the rest."""
    census = by_site.own_census(data, statistics.cells(data), limit_of(model))
    own = _own_statistics(statistics, data, census)
    column_count = len(own.known)

    if data.shares_totals and own.rows:
        rest = _empty_rest(column_count)
    else:
        rest = _part_of_rest(statistics, data, census, own)
        own = _empty_own(column_count)

    blocks = {f"own/{name}": by_site.in_own_block(model, data, values) for name, values in own._asdict().items()}
    return precise_sums.whole_and_fraction(**blocks) | Tensors(rest._asdict()).prefixed("rest/")


def groups(statistics: Statistics, server: Server, total: Tensors, pooled_lines: Tensor) -> list[Group]:
    """Return each named site's statistics, without what subtraction would reveal. `pooled_lines` is (K, L)."""
    total = precise_sums.join(total)
    own = _Own(**total.under("own/"))
    rest = _Rest(**{name: values.round() for name, values in total.under("rest/").items()})
    rows_S = own.rows.round()

    is_named = rows_S > 0
    if rest.few_rows:
        cover = by_site.smallest(is_named, own.size)
        is_named &= ~cover
        rest = _with_cover(rest, own, cover)

    columns_by_site: list[dict[str, ColumnSummary]] = [{} for _ in rows_S]
    for index, (name, column) in enumerate(statistics.parsed_dictionary.columns.items()):
        column_rest = _Rest(*(values[index] if values.dim() else values for values in rest))
        lines_SL = own.lines[:, index].round()
        in_total_L = (pooled_lines[index] == HIDDEN) & _used_lines(column)
        suppressed_SL = _lines_to_suppress(column, lines_SL, is_named, own.size, column_rest, in_total_L)
        lines_SL = lines_SL.masked_fill(suppressed_SL, HIDDEN)
        has_moments = _sites_with_moments(own, index, is_named, column_rest)
        has_values = (own.known[:, index].round() > 0) & ~by_site.has_few(column_rest.silent_values)

        for block, columns in enumerate(columns_by_site):
            columns[name] = ColumnSummary(hidden=HIDDEN_COLUMNS["groups"])
            if has_values[block]:
                moments = own.moments[block, index] * has_moments[block]
                columns[name] = _summary(column, rows_S[block], lines_SL[block], moments, own.quartiles[block, index])

    named_sites = zip(server.state[SITE_NAMES], rows_S, columns_by_site, is_named, strict=True)
    return [
        Group(code=site, label=site, rows=int(rows), columns=columns)
        for site, rows, columns, named in named_sites
        if named
    ]


def _own_statistics(statistics: Statistics, data: SiteData, census: Census) -> _Own:
    columns = statistics.parsed_dictionary.columns
    own = _empty_own(len(columns))
    if ALL not in census.used:
        return own

    own_server = Server(model=Tensors(), round=0, clients=(), rng=random.Random(0))
    statistics.begin(own_server, census)
    for index, (name, column) in enumerate(columns.items()):
        values = data.columns[name][data.rows[f"known {name}"]]
        if len(values):  # otherwise the site has only missing values, which is no small group
            own.lines[index] = own_server.state["lines"][index].where(_used_lines(column), 0)
        else:
            own.lines[index, -1] = census.rows[ALL].rows
        own.known[index] = bool(own_server.state["known"][index])
        if own_server.model["moments"][index]:
            own.moments[index] = torch.tensor([1, values.mean(), values.std(ddof=1)])
        if own_server.model["window"][index].any():
            own.quartiles[index] = torch.tensor([1, *np.quantile(values, QUARTILES)])
    return own._replace(rows=census.rows[ALL].rows, size=by_site.size(data))


def _part_of_rest(statistics: Statistics, data: SiteData, census: Census, own: _Own) -> _Rest:
    columns = statistics.parsed_dictionary.columns
    rest = _empty_rest(len(columns))
    is_silent = not data.shares_totals
    for index, (name, column) in enumerate(columns.items()):
        lines = census.cells[name]
        if not column.categories:
            lines = lines[-1:]
        used_lines = _used_lines(column)
        is_small = lines.small()
        rest.small[index, used_lines] = is_small.double()
        rest.common[index, used_lines] = ((lines.people > 0) & ~is_small).double()
        rest.silent_lines[index, used_lines] = ((lines.people > 0) & is_silent).double()

        has_values = bool(census.rows[f"known {name}"].people)
        rest.silent_values[index] = has_values and is_silent
        rest.few_values[index] = has_values and not own.known[index]
        rest.unusual_values[index] = bool(own.known[index]) and not own.moments[index, 0]

    has_few_rows = data.rows[ALL].any() and not own.rows
    return rest._replace(few_rows=torch.tensor(float(has_few_rows)))


def _with_cover(rest: _Rest, own: _Own, cover_S: Tensor) -> _Rest:
    """Return the rest with the site that covers those with too few rows."""
    lines_KL = own.lines[cover_S].sum(0).round()
    has_values_K = own.known[cover_S].sum(0).round() > 0
    has_moments_K = own.moments[cover_S, :, 0].sum(0).round() > 0
    return rest._replace(
        small=rest.small + (lines_KL == HIDDEN),
        common=rest.common + (lines_KL > 0),
        few_values=rest.few_values * ~has_values_K + (~has_values_K & (lines_KL == HIDDEN).any(1)),
        unusual_values=rest.unusual_values + (has_values_K & ~has_moments_K),
    )


def _lines_to_suppress(
    column: Column, lines_SL: Tensor, is_named_S: Tensor, sizes_S: Tensor, rest: _Rest, in_total_L: Tensor
) -> Tensor:
    """Return the (S, L) mask of a column's counts to suppress: the same lines at each site that has any.

    These are the lines that are small at some site or in the rest, and then also those that the total suppresses. One
    site that has enough people in all of them is the cover. Without such a site, they are suppressed at all sites.
    """
    is_suppressed_SL = (lines_SL == HIDDEN) & is_named_S[:, None]
    small_in_rest_L = ((rest.small > 0) & (rest.common == 0)) | (rest.silent_lines == 1)
    lines_L = is_suppressed_SL.any(0) | small_in_rest_L
    if lines_L.any():
        lines_L |= in_total_L

    # The rest's other lines and its total would give its small ones, unless a common one is suppressed with them.
    common_in_rest_L = (rest.common > 0) & ~small_in_rest_L
    if column.categories and small_in_rest_L.any() and not (lines_L & common_in_rest_L).any():
        first_common_L = common_in_rest_L & (common_in_rest_L.cumsum(0) == 1)
        lines_L |= first_common_L if first_common_L.any() else _used_lines(column)

    cover_S = by_site.smallest(is_named_S & (lines_SL[:, lines_L] > 0).all(1), sizes_S)
    if not cover_S.any():
        return lines_L.expand_as(lines_SL)
    return (is_suppressed_SL.any(1) | cover_S)[:, None] & lines_L


def _sites_with_moments(own: _Own, index: int, is_named_S: Tensor, rest: _Rest) -> Tensor:
    """Return the (S,) mask of the sites whose mean and standard deviation of a column are published."""
    has_moments_S = is_named_S & (own.moments[:, index, 0].round() > 0)
    has_enough_values_S = is_named_S & (own.known[:, index].round() > 0)
    if rest.unusual_values or (has_enough_values_S & ~has_moments_S).any():  # a cover would not hide an extreme value
        return torch.zeros_like(has_moments_S)

    has_few_values_S = is_named_S & ~has_enough_values_S & (own.lines[:, index, -1].round() == HIDDEN)
    if rest.few_values or has_few_values_S.any():
        return has_moments_S & ~by_site.smallest(has_moments_S, own.size)
    return has_moments_S


def _summary(column: Column, rows: Tensor, lines_L: Tensor, moments: Tensor, quartiles: Tensor) -> ColumnSummary:
    """Return a column's statistics at one site, from its entries of `_Own`."""
    *counts, missing = [None if count == HIDDEN else int(count) for count in lines_L[_used_lines(column)]]
    known = None if missing is None else int(rows) - missing
    if column.categories:
        return ColumnSummary(known=known, counts=dict(zip(column.categories, counts, strict=True)))

    has_moments, mean, deviation = map(_without_noise, moments.tolist())
    has_quartiles, *quartile_values = map(_without_noise, quartiles.tolist())
    summary = ColumnSummary(known=known, quartiles=quartile_values if has_quartiles else [])
    return summary.model_copy(update={"mean": mean, "deviation": deviation}) if has_moments else summary


def _without_noise(value: float) -> float:
    return float(f"{round(value, DIGITS + 2):.{DIGITS}g}") + 0.0  # turns -0.0 into 0.0


def _used_lines(column: Column) -> Tensor:
    """Return the (L,) mask of a column's categories and its missing values."""
    positions = torch.arange(LINES)
    return (positions < len(column.categories)) | (positions == LINES - 1)


def _empty_own(column_count: int) -> _Own:
    shapes = ((), (), (column_count,), (column_count, LINES), (column_count, 3), (column_count, 1 + len(QUARTILES)))
    return _Own(*(torch.zeros(shape, dtype=torch.float64) for shape in shapes))


def _empty_rest(column_count: int) -> _Rest:
    by_line = (column_count, LINES)
    shapes = (by_line, by_line, by_line, (column_count,), (column_count,), (column_count,), ())
    return _Rest(*(torch.zeros(shape, dtype=torch.float64) for shape in shapes))
