"""Table 1: the statistics of the rows that meet a condition, for all of them and for each group."""

from __future__ import annotations

import json
import math
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace
from itertools import combinations

import numpy as np
import torch

from murmur import Sent, Server, Tensors
from murmur.protocol.study_results import HIDDEN_COLUMNS, ColumnSummary, Group, Summary
from murmur.studies.design import Array
from murmur.studies.disclosure.analysis import Census
from murmur.studies.disclosure.cells import SiteData
from murmur.studies.formulas.expressions import Variable, derived_columns, variable
from murmur.studies.formulas.selection import Filtered
from murmur.studies.result import dictionary_text
from murmur.studies.statistics import ALL, HIDDEN, Statistics

# N = rows

TOTAL = "all/"


class Table(Filtered):
    """`Statistics` of each part of the rows: all of them, and each group.

    by: a variable with categories; empty for no groups. columns: those to describe, as a JSON list.
    """

    kind = "table"
    by: str = ""
    columns: str = "[]"

    @property
    def grouping(self) -> Variable | None:
        return variable(self.by, self.about) if self.by else None

    @property
    def parts(self) -> list[str]:
        """The prefix of each part's names."""
        by = self.grouping
        return [TOTAL, *(f"{at}/" for at in range(len(by.column.categories) if by else 0))]

    @property
    def statistics(self) -> Statistics:
        part = self.about.part(json.loads(self.columns)).model_copy(update={"outcome": ""})
        return Statistics(study=self.study, dictionary=dictionary_text(part))

    @property
    def most_sums(self) -> int:
        return self.statistics.most_sums

    def rows(self, data: SiteData) -> dict[str, Array]:
        masks = [self.selected(data)]
        if by := self.grouping:
            codes = by.values(data.columns)
            masks = [masks[0] & ~np.isnan(codes), *(masks[0] & (codes == at) for at in range(len(self.parts) - 1))]
        known = self.statistics.rows(data).items()
        return {part + name: mask & rows for part, mask in zip(self.parts, masks, strict=True) for name, rows in known}

    def cells(self, data: SiteData) -> dict[Hashable, list[Array]]:
        cells = self.exclusion_cells(data, data.rows[TOTAL + ALL])
        for part in self.parts:
            cells |= {(part, key): masks for key, masks in self.statistics.cells(_data(data, part)).items()}
        for name in self.statistics.about.columns:
            groups = [data.rows[f"{part}known {name}"] for part in self.parts[1:]]
            cells["apart", name] = data.differing(groups, data.columns[name])
        return cells

    def begin(self, server: Server, census: Census) -> None:
        census.require(TOTAL + ALL, "a selected row", "use a wider filter")
        self.record_exclusions(server, census)
        server.state["sites"] = int(census.rows[TOTAL + ALL].sites)
        by = self.grouping
        keys = [*self.statistics.cells(_data(self.blank(), TOTAL))]
        parts = [part for part in self.parts if census.rows[part + ALL].people]
        for part, code in zip(self.parts[1:], by.column.categories if by else (), strict=True):
            if part in parts:
                census.require(part + ALL, f"{self.by} = {code}", "merge groups, or leave this one out with --where")
        for part, own in _servers(server, parts):
            used = frozenset(name.removeprefix(part) for name in census.used)
            rows = {name.removeprefix(part): counts for name, counts in census.rows.items()}
            self.statistics.begin(own, Census(rows, {key: census.cells[part, key] for key in keys}, used))
        _hide_across_groups(server, census, parts, json.loads(self.columns))

    def declare(self, model: Tensors) -> dict[str, Sent]:
        sends = {part: self.statistics.declare(model.under(part)) for part in self._filled(model)}
        return {part + name: sent for part, own in sends.items() for name, sent in own.items()}

    def compute(self, model: Tensors, data: SiteData) -> Tensors:
        sums = Tensors()
        for part in self._filled(model):
            sums |= self.statistics.compute(model.under(part), _data(data, part)).prefixed(part)
        return sums

    def advance(self, server: Server, total: Tensors) -> Summary | None:
        parts = self._filled(server.model)
        by = self.grouping
        results = {part: self.statistics.advance(own, total.under(part)) for part, own in _servers(server, parts)}
        if len(summaries := {part: one for part, one in results.items() if one}) < len(parts):
            return None
        groups = [
            Group(code=code, label=by.column.labels.get(code, code), rows=one.rows, columns=_published(one, "groups"))
            for part, code in (zip(self.parts[1:], by.column.categories, strict=True) if by else ())
            if by and (one := summaries.get(part))
        ]
        columns = _published(summaries[TOTAL])
        return Summary(
            kind=self.kind,
            study=self.study,
            dictionary=self.about.values,
            sites=server.state["sites"],
            rows=summaries[TOTAL].rows,
            **server.state["selection"],
            columns=columns,
            quartile_type=summaries[TOTAL].quartile_type,
            quartile_steps=summaries[TOTAL].quartile_steps,
            by=self.by,
            derived=derived_columns([by] if by else []),
            groups=groups,
            differences={name: difference([group.columns[name] for group in groups]) for name in columns if by},
        )

    def _filled(self, model: Tensors) -> list[str]:
        """The parts that have rows."""
        return [part for part in self.parts if part + "window" in model]


def difference(groups: Sequence[ColumnSummary]) -> float | None:
    """The absolute standardized difference, averaged over all pairs of groups. It uses published numbers only.

    For categories, it is the Mahalanobis distance of their shares, as in R's tableone.
    """
    moments = list[tuple[Array, Array]]()
    for group in groups:
        if group.mean is not None and group.deviation is not None:
            moments.append((np.array([group.mean]), np.array([[group.deviation**2]])))
        elif group.known and group.counts and None not in group.counts.values():
            shares = np.array([*group.counts.values()]) / group.known
            moments.append((shares, np.diag(shares) - np.outer(shares, shares)))
        else:
            return None
    distances = list[float]()
    for (mean, variance), (other_mean, other_variance) in combinations(moments, 2):
        gap = mean - other_mean
        pooled = (variance + other_variance) / 2
        solved = np.linalg.pinv(pooled, 1e-10, hermitian=True) @ gap
        if not np.allclose(pooled @ solved, gap):  # the groups have no value in common
            return None
        distances.append(math.sqrt(max(0.0, gap @ solved)))
    return sum(distances) / len(distances) if distances else None


def _hide_across_groups(server: Server, census: Census, parts: Sequence[str], names: Sequence[str]) -> None:
    """Hide in all groups what is hidden in one part: the total minus the other groups would reveal it.

    Also hide a column in which two groups differ by too few people.
    """
    state = server.state
    model = server.model
    for at, name in enumerate(names):
        filled = [part for part in parts if census.rows[f"{part}known {name}"].people]
        lines = torch.stack([state[part + "lines"][at] == HIDDEN for part in filled or parts]).any(0)
        apart = not census.cells["apart", name].small(1).any()
        for key, values in (("known", state), ("moments", model), ("window", model)):
            shown = apart and all(values[part + key][at].any() for part in filled)
            for part in parts[1:]:
                values[part + key][at] *= shown
                state[part + "lines"][at, lines] = HIDDEN


def _published(summary: Summary, why: str = "") -> dict[str, ColumnSummary]:
    """The columns without their histograms. why: the key of the reason for hidden ones, if not their own."""
    return {
        name: ColumnSummary(hidden=HIDDEN_COLUMNS[why])
        if why and column.hidden
        else ColumnSummary(**column.model_dump(exclude_unset=True, exclude={"histogram"}))
        for name, column in summary.columns.items()
    }


def _data(data: SiteData, part: str) -> SiteData:
    return replace(data, rows={name.removeprefix(part): rows for name, rows in data.rows.items()})


def _servers(server: Server, parts: Sequence[str]) -> Iterator[tuple[str, Server]]:
    """A server with each part's own model and state. What the caller changes in it is stored."""
    for part in parts:
        state = {name.removeprefix(part): value for name, value in server.state.items() if name.startswith(part)}
        yield part, (own := replace(server, model=server.model.under(part), state=state))
        server.model |= own.model.prefixed(part)
        server.state |= {part + name: value for name, value in own.state.items()}
