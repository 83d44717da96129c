"""Table 1: the statistics of the rows that meet a condition, for all of them and for each group.

A *part* is all these rows, or one group. `Statistics` runs once for each part, and each part has its own phase. Its row
sets, sums, tensors and state have the part's prefix in their names: "all/", or "0/", "1/" and so on for the groups.
"""

import json
import math
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import combinations

import numpy as np
import torch

from murmur import Sent, Server, Tensors
from murmur.protocol.category_names import in_quotes
from murmur.protocol.study_results import HIDDEN_COLUMNS, ColumnSummary, Group, Summary
from murmur.protocol.system.commands import command_line
from murmur.studies import site_tables
from murmur.studies.design import Array
from murmur.studies.disclosure import by_site
from murmur.studies.disclosure.analysis import SITE_IDS, Census
from murmur.studies.disclosure.causes import refuse
from murmur.studies.disclosure.cells import SiteData
from murmur.studies.disclosure.levels import Levels
from murmur.studies.disclosure.named_rows import ROW_COUNT, NamedRows
from murmur.studies.formulas.expressions import Variable, derived_columns, parse_variable
from murmur.studies.formulas.selection import Filtered
from murmur.studies.inference.group_tests import with_tests
from murmur.studies.result import dictionary_text, read_dictionary
from murmur.studies.statistics import ALL, HIDDEN, Statistics
from murmur.tables.columns import Column

TOTAL = "all/"
OF_SITES = "sites/"  # the prefix of the sums of `site_tables`


class Table(Filtered):
    """`Statistics` of each part of the rows: all of them, and each group.

    Attributes:
        by: The variable whose categories are the groups, or empty for no groups.
        columns: The columns to describe, as a JSON list. `factor(x)` describes a column of codes by its levels.
        tests: Whether to test each column for differences between the groups.
        by_site: Whether the groups are the sites that share their totals; see `site_tables`.
    """

    kind = "table"
    by: str = ""
    columns: str = "[]"
    tests: bool = False
    by_site: bool = False

    @property
    def grouping(self) -> Variable | None:
        return parse_variable(self.by, self.parsed_dictionary) if self.by else None

    @property
    def factors(self) -> list[Variable]:
        """The variables for the entries of `columns` that are written `factor(x)`."""
        study = self.parsed_dictionary
        return [parse_variable(name, study) for name in json.loads(self.columns) if name not in study.columns]

    @property
    def variables(self) -> tuple[Variable, ...]:
        grouping = self.grouping
        return (grouping, *self.factors) if grouping else (*self.factors,)

    @property
    def group_codes(self) -> dict[str, str]:
        """Each group's category, by the prefix of its part."""
        grouping = self.grouping
        categories = grouping.column.categories if grouping else ()
        return {f"{index}/": code for index, code in enumerate(categories)}

    @property
    def parts(self) -> list[str]:
        """The prefix of each part, the total first."""
        return [TOTAL, *self.group_codes]

    @property
    def statistics(self) -> Statistics:
        """The analysis that describes one part. It has no outcome, so it makes no tables by outcome."""
        return Statistics(study=self.study, dictionary=_described_dictionary(self.dictionary, self.columns))

    @property
    def most_sums(self) -> int:
        return self.statistics.most_sums

    def rows(self, data: SiteData) -> dict[str, Array]:
        """Return the row sets of `Statistics` within each part. A row whose group is not known is in no part."""
        selected = self.selected_rows(data)
        part_rows = {TOTAL: selected}
        if grouping := self.grouping:
            group_of_row = grouping.values(data.columns)
            part_rows[TOTAL] = selected & ~np.isnan(group_of_row)
            for index, part in enumerate(self.group_codes):
                part_rows[part] = selected & (group_of_row == index)

        statistics_rows = self.statistics.rows(self._with_factors(data))
        row_sets: dict[str, Array] = {}
        for part, in_part in part_rows.items():
            row_sets |= {part + name: in_part & rows for name, rows in statistics_rows.items()}
        return row_sets

    def groups_of_totals(self) -> dict[str, list[str]]:
        if not self.by:
            return {}
        _everyone, *names = self.statistics.blank().rows
        return {TOTAL + name: [group + name for group in self.group_codes] for name in names}

    def enclosing_sets(self) -> dict[str, str]:
        return {part + name: part + ALL for part in self.parts for name in self.statistics.enclosing_sets()}

    def cells(self, data: SiteData) -> dict[Hashable, list[Array]]:
        """Return the filter's exclusions, each part's cells, and the people who differ between two groups.

        People differ if they have more rows in one group ("apart"), or if a column's values differ ("apart", name).
        """
        data = self._with_factors(data)
        cells = self.exclusion_cells(data, data.rows[TOTAL + ALL])
        cells["apart"] = data.differing([data.rows[part + ALL] for part in self.group_codes])
        for part in self.parts:
            part_cells = self.statistics.cells(_data_of_part(data, part))
            cells |= {(part, key): masks for key, masks in part_cells.items()}
        for name in self.statistics.parsed_dictionary.columns:
            groups = [data.rows[f"{part}known {name}"] for part in self.group_codes]
            cells["apart", name] = data.differing(groups, data.columns[name])
        if self.by_site:
            cells |= by_site.silent_cell(data, data.rows[TOTAL + ALL])
        return cells

    @property
    def names_sites(self) -> bool:
        return self.by_site

    def named_rows(self, data: SiteData) -> list[NamedRows]:
        all_rows = [NamedRows(ROW_COUNT, TOTAL + ALL, data.rows[TOTAL + ALL])]
        factor_columns = {factor.name: factor.columns for factor in self.factors}
        for name in json.loads(self.columns):
            row_set = f"{TOTAL}known {name}"
            all_rows += [NamedRows(column, row_set, data.rows[row_set]) for column in factor_columns.get(name, [name])]
        return all_rows

    def begin(self, server: Server, census: Census) -> None:
        """Refuse a small group. Otherwise begin the statistics of each part that has people.

        What one part suppresses is then suppressed in all groups.
        """
        census.require(TOTAL + ALL, "a selected row", "use a wider filter")
        self.record_exclusions(server, census)
        server.state["sites"] = int(census.rows[TOTAL + ALL].sites)

        parts = [part for part in self.parts if census.rows[part + ALL].people]
        self._check_groups(census)

        cell_keys = [*self.statistics.cells(_data_of_part(self._with_factors(self.blank()), TOTAL))]
        for part, part_server in _part_servers(server, parts):
            # The census with this part's entries under the names that `Statistics` uses.
            part_census = Census(
                rows={name.removeprefix(part): counts for name, counts in census.rows.items()},
                cells={key: census.cells[part, key] for key in cell_keys},
                used=frozenset(name.removeprefix(part) for name in census.used),
            )
            self.statistics.begin(part_server, part_census)
        _hide_across_groups(server, census, parts, self.statistics.parsed_dictionary.columns)
        if self.by_site:
            by_site.invite(server, census)

    def _check_groups(self, census: Census) -> None:
        """Raise OperatorError if a group has too few people, or nearly the same ones as another."""
        counts = [census.rows[part + ALL] for part in self.group_codes]
        has_people = torch.tensor([bool(group.people) for group in counts], dtype=torch.bool)
        is_usable = torch.tensor([part + ALL in census.used for part in self.group_codes], dtype=torch.bool)

        # Filtering a small group out would reveal it. So would setting its partner against all others.
        is_safe = is_usable & ~Levels(has_people, has_people & ~is_usable, is_usable).with_partners()
        safe_codes = [code for code, safe in zip(self.group_codes.values(), is_safe, strict=True) if safe]
        remedy = "group by another column"
        if safe_codes:
            condition = f"{self.by} == {in_quotes(safe_codes[0])}"
            remedy = f"compare one group with all others, as in {command_line(by=condition)}"

        for (part, code), group in zip(self.group_codes.items(), counts, strict=True):
            if group.people:
                census.require(part + ALL, f"{self.by} = {code}", remedy)
        others = f"two groups of {self.by} have nearly the same people. The group of the others"
        refuse(census.cells["apart"].cause_if_small(self.by, others, "choose one of these groups with --where"))

    def declare(self, model: Tensors) -> dict[str, Sent]:
        declaration: dict[str, Sent] = {}
        for part in self._parts_with_rows(model):
            part_declaration = self.statistics.declare(model.under(part))
            declaration |= {part + name: sent for name, sent in part_declaration.items()}
        if SITE_IDS in model:
            of_sites = site_tables.declare(model, len(json.loads(self.columns)))
            declaration |= {OF_SITES + name: sent for name, sent in of_sites.items()}
        return declaration

    def compute(self, model: Tensors, data: SiteData) -> Tensors:
        data = self._with_factors(data)
        sums = Tensors()
        for part in self._parts_with_rows(model):
            sums |= self.statistics.compute(model.under(part), _data_of_part(data, part)).prefixed(part)
        if SITE_IDS in model:
            sums |= site_tables.compute(self.statistics, model, _data_of_part(data, TOTAL)).prefixed(OF_SITES)
        return sums

    def advance(self, server: Server, total: Tensors) -> Summary | None:
        """Take a step for each part, and return the table once all parts have a result in the same round."""
        parts = self._parts_with_rows(server.model)
        summaries: dict[str, Summary] = {}
        for part, part_server in _part_servers(server, parts):
            if summary := self.statistics.advance(part_server, total.under(part)):
                summaries[part] = summary
        if len(summaries) < len(parts):
            return None

        table = self._result(server, summaries)
        if self.by_site:
            table = self._with_sites(server, table, total.under(OF_SITES))
        return with_tests(table) if self.tests else table

    def _result(self, server: Server, summaries: dict[str, Summary]) -> Summary:
        """Join the parts' statistics into the table, and add the standardized differences between the groups."""
        grouping = self.grouping
        overall = summaries[TOTAL]
        columns = _table_columns(overall)

        groups: list[Group] = []
        differences: dict[str, float | None] = {}
        if grouping:
            for part, code in self.group_codes.items():
                if summary := summaries.get(part):
                    label = grouping.column.labels.get(code, code)
                    # A suppressed column gets the reason that one of the groups has too few people or sites.
                    group_columns = _table_columns(summary, hidden_reason="groups")
                    groups.append(Group(code=code, label=label, rows=summary.rows, columns=group_columns))
            for name in columns:
                differences[name] = standardized_difference([group.columns[name] for group in groups])

        return Summary(
            kind=self.kind,
            study=self.study,
            dictionary=self.parsed_dictionary.values,
            sites=server.state["sites"],
            rows=overall.rows,
            **overall.model_dump(include={"people"}, exclude_unset=True),
            **server.state["selection"],
            columns=columns,
            quartile_type=overall.quartile_type,
            quartile_steps=overall.quartile_steps,
            by=self.by,
            derived=derived_columns(self.variables),
            groups=groups,
            differences=differences,
        )

    def _with_sites(self, server: Server, table: Summary, total: Tensors) -> Summary:
        """Return the table with the named sites as its groups."""
        table = table.model_copy(update=server.state[by_site.RESULT_FIELDS])
        if SITE_IDS not in server.model:
            return table

        groups = site_tables.groups(self.statistics, server, total, pooled_lines=server.state[TOTAL + "lines"])
        differences = {name: standardized_difference([site.columns[name] for site in groups]) for name in table.columns}
        columns = table.columns
        if sum(site.rows for site in groups) == table.rows:
            columns = {name: _with_sums(columns[name], [site.columns[name] for site in groups]) for name in columns}
        return table.model_copy(update={"columns": columns, "groups": groups, "differences": differences})

    def _with_factors(self, data: SiteData) -> SiteData:
        """Return the data with a column for each factor, which `Statistics` then describes like any other."""
        factors = {factor.name: factor.values(data.columns) for factor in self.factors}
        return replace(data, columns={**data.columns, **factors})

    def _parts_with_rows(self, model: Tensors) -> list[str]:
        """Return the parts for which `begin` has put tensors into the model."""
        return [part for part in self.parts if part + "window" in model]


def standardized_difference(groups: Sequence[ColumnSummary]) -> float | None:
    """Return a column's absolute standardized difference, averaged over all pairs of groups.

    It uses published numbers only. For categories, it is the Mahalanobis distance of their shares, as in R's tableone.
    It is None if there are fewer than two groups, a needed number is suppressed, or two groups have no value in common.
    """
    moments: list[tuple[Array, Array]] = []
    for group in groups:
        if group.mean is not None and group.deviation is not None:
            moments.append((np.array([group.mean]), np.array([[group.deviation**2]])))
        elif group.known and group.counts and None not in group.counts.values():
            shares = np.array([*group.counts.values()]) / group.known
            moments.append((shares, np.diag(shares) - np.outer(shares, shares)))
        else:
            return None

    distances: list[float] = []
    for (mean, covariance), (other_mean, other_covariance) in combinations(moments, 2):
        gap = mean - other_mean
        pooled_covariance = (covariance + other_covariance) / 2
        scaled_gap = np.linalg.pinv(pooled_covariance, 1e-10, hermitian=True) @ gap
        if not np.allclose(pooled_covariance @ scaled_gap, gap):  # the groups have no value in common
            return None
        distances.append(math.sqrt(max(0.0, gap @ scaled_gap)))
    return sum(distances) / len(distances) if distances else None


@lru_cache(maxsize=16)
def _described_dictionary(dictionary: str, columns: str) -> str:
    study = read_dictionary(dictionary)
    described = {name: parse_variable(name, study).column for name in json.loads(columns)}
    part = study.part([name for name in described if name in study.columns])
    part = part.model_copy(update={"outcome": "", "columns": described})
    return dictionary_text(part)


def _hide_across_groups(server: Server, census: Census, parts: Sequence[str], columns: Mapping[str, Column]) -> None:
    """Suppress in all groups what is suppressed in one part: the total minus the other groups would reveal it.

    This applies to a column's single counts, to the whole column ("known"), to its mean and standard deviation
    ("moments") and to its quartiles ("window"). A column is also suppressed if two groups differ by few people.

    Args:
        server: The server, whose model and state are changed in place.
        census: The counts of all parts.
        parts: The parts that have people, the total first.
        columns: The table's columns, in their order.
    """
    state = server.state
    model = server.model
    groups = parts[1:]
    for index, name in enumerate(columns):
        parts_with_values = [part for part in parts if census.rows[f"{part}known {name}"].people]
        hidden_by_part = [state[part + "lines"][index] == HIDDEN for part in parts_with_values or parts]
        hidden_lines = torch.stack(hidden_by_part).any(0)
        if groups and (level_count := len(columns[name].categories)):
            by_group = torch.stack([census.cells[group, name].total[:level_count] for group in groups], 1)
            hidden_lines[:level_count] |= Levels.of(replace(census.rows[TOTAL + ALL], total=by_group)).with_partners()
        for group in groups:
            state[group + "lines"][index, hidden_lines] = HIDDEN

        groups_too_similar = census.cells["apart", name].small().any()
        for key, tensors in (("known", state), ("moments", model), ("window", model)):
            published_in_all = all(tensors[part + key][index].any() for part in parts_with_values)
            if groups_too_similar or not published_in_all:
                for group in groups:
                    tensors[group + key][index] = 0


def _with_sums(total: ColumnSummary, sites: Sequence[ColumnSummary]) -> ColumnSummary:
    """Return the total with each suppressed count that all sites publish, because any reader can add these."""
    if total.hidden or any(site.hidden for site in sites):
        return total

    def filled(count: int | None, parts: list[int | None]) -> int | None:
        return sum(filter(None, parts)) if count is None and None not in parts else count

    known = filled(total.known, [site.known for site in sites])
    counts = {code: filled(count, [site.counts[code] for site in sites]) for code, count in total.counts.items()}
    return total.model_copy(update={"known": known, "counts": counts} if counts else {"known": known})


def _table_columns(summary: Summary, hidden_reason: str = "") -> dict[str, ColumnSummary]:
    """Return the columns without their histograms.

    If `hidden_reason` is given, suppressed columns get that entry of `HIDDEN_COLUMNS` instead of their own reason.
    """
    columns: dict[str, ColumnSummary] = {}
    for name, column in summary.columns.items():
        if hidden_reason and column.hidden:
            columns[name] = ColumnSummary(hidden=HIDDEN_COLUMNS[hidden_reason])
        else:
            columns[name] = ColumnSummary(**column.model_dump(exclude_unset=True, exclude={"histogram"}))
    return columns


def _data_of_part(data: SiteData, part: str) -> SiteData:
    """Return the data with one part's row sets under the names that `Statistics` uses."""
    return replace(data, rows={name.removeprefix(part): rows for name, rows in data.rows.items()})


def _part_servers(server: Server, parts: Sequence[str]) -> Iterator[tuple[str, Server]]:
    """Yield each part with a server that has only its model and state, and then store what the caller has changed."""
    for part in parts:
        state = {name.removeprefix(part): entry for name, entry in server.state.items() if name.startswith(part)}
        part_server = replace(server, model=server.model.under(part), state=state)
        yield part, part_server

        server.model |= part_server.model.prefixed(part)
        server.state |= {part + name: entry for name, entry in part_server.state.items()}
