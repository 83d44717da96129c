"""What tables and regressions by site have in common.

A site that shares its totals writes its own numbers into its *block* of a masked sum, in which all others have zeros.
It first applies the rules for small cells to its own rows. A pooled result minus the named sites describes the *rest*:

- The *silent* sites, which don't share their totals, must be none or enough.
- If a site withholds a small cell, a second site that has enough such people *covers* it, and is withheld too.
- If any site's rows are near those of earlier results, no site is named; see named_rows.py.
"""

from collections.abc import Hashable, Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from murmur import Server, Tensors
from murmur.protocol.encoding import sha256_hex
from murmur.protocol.studies import MIN_SITES
from murmur.studies.design import Array

from .analysis import NEAR_BY_SITE, SITE_IDS, Census
from .cells import Counts, SiteData

# S = sites

MIN_SILENT_SITES = 4  # the six numbers of a term's heterogeneity would determine the estimates of three
SILENT = "silent"  # the key of the cell that counts the silent sites
SITE_NAMES = "site_names"  # in the server's state, in the order of the blocks
RESULT_FIELDS = "by_site_fields"  # in the server's state: what the result says about the naming of sites


def silent_cell(data: SiteData, rows: Array) -> dict[Hashable, list[Array]]:
    """Return the cell `SILENT`. A silent site has only one of these rows in it, so that its size stays unknown."""
    first_row = rows & (np.cumsum(rows) == 1)
    return {SILENT: [first_row & (not data.shares_totals)]}


def invite(server: Server, census: Census) -> None:
    """Give each site a block, unless the named sites would reveal a few silent sites or a few people."""
    few_silent_sites = bool(has_few(census.cells[SILENT].sites[0]))
    fields = {"by_site": True, "few_silent_sites": few_silent_sites}
    server.state[RESULT_FIELDS] = fields
    if few_silent_sites:
        return
    if census.has_near_site and census.pads:
        fields["near_at_site"] = True
        return

    if census.has_near_site:
        fields["near"] = True
        server.model[NEAR_BY_SITE] = torch.zeros(0)
    server.state[SITE_NAMES] = sorted(server.asked)
    server.model[SITE_IDS] = torch.tensor([*map(_site_id, server.state[SITE_NAMES])], dtype=torch.float64)


def has_few(silent_sites: Tensor) -> Tensor:
    """Return whether each of these numbers of silent sites is above 0, but too small to hide one of them."""
    return (silent_sites > 0) & (silent_sites < MIN_SILENT_SITES)


def own_block(model: Tensors, data: SiteData) -> Tensor:
    """Return the (S,) mask of this site's block. It is empty if the site is silent."""
    return (model[SITE_IDS] == _site_id(data.site)) & data.shares_totals


def in_own_block(model: Tensors, data: SiteData, values: Tensor) -> Tensor:
    """Return an (S, …) tensor of zeros, with these values in the site's own block."""
    blocks = torch.zeros(len(model[SITE_IDS]), *values.shape, dtype=torch.float64)
    blocks[own_block(model, data)] = values.double()
    return blocks


def own_census(data: SiteData, cells: Mapping[Hashable, Sequence[Array]], limit: int) -> Census:
    """Return the counts of this site alone, to which the rules for people apply, but not those for sites."""
    rows = {name: own_counts(data, data.count([mask])[0], limit) for name, mask in data.rows.items()}
    return Census(
        rows=rows,
        cells={key: own_counts(data, data.count(masks), limit) for key, masks in cells.items()},
        used=frozenset(name for name, counts in rows.items() if counts.has_enough_people_for_sum),
    )


def own_counts(data: SiteData, counts: Tensor, limit: int) -> Counts:
    """Return a result of `SiteData.count` as if its people were spread over enough sites."""
    repeated_rows = len(data.people) - len(np.unique(data.people))
    return Counts(counts, limit, repeated_rows).as_if_at(MIN_SITES)


def size(data: SiteData) -> Tensor:
    """Return the rows of a site's whole table. They order the covers alike for all questions, as two would cancel."""
    return torch.tensor(len(data.people), dtype=torch.float64)


def smallest(candidates_S: Tensor, sizes_S: Tensor) -> Tensor:
    """Return a mask of the candidate with the smallest `size`, as a cover. It is empty without any."""
    cover_S = torch.zeros_like(candidates_S)
    cover_S[sizes_S.round().where(candidates_S, torch.inf).argmin()] = True
    return cover_S & candidates_S


def _site_id(name: str) -> int:
    return int(sha256_hex(name.encode())[:12], 16)  # exact in a float64
