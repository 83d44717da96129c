"""`--where`: the rows that an analysis keeps, and the counts of the others for a flow chart."""

from abc import abstractmethod
from collections.abc import Hashable
from typing import Any

import numpy as np

from murmur import Server
from murmur.protocol.formula_syntax import Node, read
from murmur.studies.disclosure.analysis import EVERYONE, Analysis, Census
from murmur.studies.disclosure.cells import CELL_SITES, ONE_SITE, SiteData
from murmur.tables.study import Study

from .expressions import variable_of, with_strict_lists
from .variables import Array, Variable, require_condition
from .wording import negation

# N = rows

# The keys of the cells.
EXCLUDED = "excluded"  # the rows that a condition excludes
FAILED = "failed"  # those of them that are known to fail it
UNDECIDED = "undecided"  # the others, for which a missing value leaves it unknown
UNLISTED = "unlisted"  # the analysed rows whose missing value counts as "not in the list"
OUTCOMES = "excluded outcomes"  # the rows with each outcome that the filter excludes


class Filtered(Analysis):
    """An analysis of the rows that meet a filter.

    Attributes:
        where: The filter, or empty for all rows. A row is also excluded if a missing value leaves the filter undecided.
    """

    where: str = ""

    @property
    @abstractmethod
    def variables(self) -> tuple[Variable, ...]:
        """The variables of the formula or of the groups."""

    def selected_rows(self, data: SiteData) -> Array:
        """Return the (N,) mask of the rows that meet the filter."""
        return self._rows_after_each_condition(data)[-1]

    def exclusion_cells(
        self, data: SiteData, analysed: Array | None = None, outcome: Variable | None = None
    ) -> dict[Hashable, list[Array]]:
        """Return the cells that a subclass adds to its `cells`, so that sites count the excluded rows.

        Args:
            data: The site's table.
            analysed: The (N,) mask of the result's rows, if these are fewer than the selected rows.
            outcome: The result's outcome. If it has categories, the result shows their counts.

        Returns:
            Under `EXCLUDED`, a mask of the rows that each condition newly excludes, and a last mask of the rows that
            are selected but not analysed. `FAILED` and `UNDECIDED` divide the rows of each condition. Without a
            filter, there are only the cells `UNLISTED`.
        """
        before = self._rows_after_each_condition(data)
        final_rows = before[-1] if analysed is None else analysed
        unlisted = [final_rows & np.isnan(variable.values(data.columns)) for variable in self._listed_variables()]
        if not self.where:
            return {UNLISTED: unlisted}

        after = [*before[1:], final_rows]
        excluded = [rows & ~remaining for rows, remaining in zip(before, after, strict=True)]

        cells: dict[Hashable, list[Array]] = {EXCLUDED: excluded, FAILED: [], UNDECIDED: [], UNLISTED: unlisted}
        for condition, rows in zip(_strict_conditions(self.where, self.parsed_dictionary), excluded[:-1], strict=True):
            is_unknown = np.isnan(condition.values(data.columns))
            cells[FAILED].append(rows & ~is_unknown)
            cells[UNDECIDED].append(rows & is_unknown)

        cells[OUTCOMES] = []
        if outcome:
            outcome_of_row = outcome.values(data.columns)
            cells[OUTCOMES] = [
                ~before[-1] & (outcome_of_row == level) for level in range(len(outcome.column.categories))
            ]
        return cells

    def record_exclusions(self, server: Server, census: Census) -> None:
        """Put the result's fields about the filter into `server.state["selection"]`. Subclasses call this in `begin`.

        The fields are the counts for a flow chart, from the total of `exclusion_cells`. A count is None if it is
        suppressed, because it is small or would reveal a small one.
        """
        server.state["selection"] = {}
        unlisted_rows = zip(self._listed_variables(), census.cells[UNLISTED].rows, strict=True)
        if names := [variable.name for variable, rows in unlisted_rows if rows]:
            server.state["selection"]["missing_as_unlisted"] = names
        if not self.where:
            return

        if census.cells[OUTCOMES].small(ONE_SITE).any():
            server.state["selection"]["near_events"] = True

        counts = census.cells[EXCLUDED]
        # Suppress the small cells, and further ones until the total reveals no small group.
        suppressed = counts.with_complements(counts.small())
        published = [None if hide else int(rows) for rows, hide in zip(counts.rows, suppressed, strict=True)]
        *excluded_rows, incomplete_rows = published

        # The screened rows minus all published counts are the suppressed cells together. If these may be too few
        # people or one site's, the number of screened rows is suppressed too.
        reveals_small_group = False
        if suppressed.any():
            people = counts.people[suppressed]
            # A person can be in several cells.
            people_lower_bound = max(people.max(), people.sum() - counts.repeated_rows)
            reveals_small_group = people_lower_bound < counts.limit or counts.sites[suppressed].max() < CELL_SITES

        whole_filter = variable_of(read(self.where), self.parsed_dictionary)
        server.state["selection"] |= {
            "where": self.where,
            "where_label": _condition_label(whole_filter, with_meaning=True),
            "screened": None if reveals_small_group else int(census.rows[EVERYONE].rows),
            "exclusions": self._exclusions(census, excluded_rows),
            "incomplete": incomplete_rows,
        }

    def _listed_variables(self) -> list[Variable]:
        """Return what the formula or the groups look up in a list with `in`, each once."""
        return [*dict.fromkeys(listed for variable in self.variables for listed in variable.listed)]

    def _exclusions(self, census: Census, excluded_rows: list[int | None]) -> list[dict[str, Any]]:
        """Return the fields of each `Exclusion`, given its published number of rows.

        A number is only divided if neither part is small. Both parts are then public and add up to it, so dividing
        changes no other subtraction, and never suppresses a number that could be shown whole.
        """
        study = self.parsed_dictionary
        undecided = census.cells[UNDECIDED]
        has_small_part = undecided.small() | census.cells[FAILED].small()
        steps = zip(conditions(self.where, study), _strict_conditions(self.where, study), excluded_rows, strict=True)

        exclusions: list[dict[str, Any]] = []
        for index, (condition, strict_condition, rows) in enumerate(steps):
            is_divided = rows is not None and not has_small_part[index]
            exclusions.append(
                {
                    "condition": condition.name,
                    "label": _condition_label(condition),
                    "opposite": negation(strict_condition.value_words).text,
                    "rows": rows,
                    "unknown": int(undecided.rows[index]) if is_divided else None,
                }
            )
        return exclusions

    def _rows_after_each_condition(self, data: SiteData) -> list[Array]:
        """Return (N,) masks: all rows, then those that remain after each of the filter's conditions in turn."""
        masks = [data.known()]
        for condition in conditions(self.where, self.parsed_dictionary):
            is_met = condition.values(data.columns) == 1
            masks.append(masks[-1] & is_met)
        return masks


def conditions(where: str, study: Study) -> list[Variable]:
    """Return the conditions that a filter joins with &, in their order. Raise OperatorError if it is invalid."""
    if not where:
        return []
    return [require_condition(variable_of(node, study)) for node in _split_at_and(read(where))]


def where_columns(where: str, study: Study) -> list[str]:
    """Return the study's columns that a filter needs, each once. Raise OperatorError if it is invalid."""
    return [*dict.fromkeys(name for condition in conditions(where, study) for name in condition.columns)]


def _strict_conditions(where: str, study: Study) -> list[Variable]:
    """Return a filter's conditions such that each is missing where a missing value could change it, also with `in`."""
    return [variable_of(with_strict_lists(node), study) for node in _split_at_and(read(where))]


def _condition_label(condition: Variable, *, with_meaning: bool = False) -> str:
    """Return a condition in labels, or the analyst's own label for it, which its meaning can follow in brackets."""
    meaning = condition.value_words.text
    own_label = condition.column.label
    if not condition.derived or own_label == meaning:
        return meaning
    return f"{own_label} ({meaning})" if with_meaning else own_label


def _split_at_and(node: Node) -> list[Node]:
    """Return the operands of a chain of &, from left to right."""
    if node.kind != "&":
        return [node]
    return [operand for part in node.parts for operand in _split_at_and(part)]
