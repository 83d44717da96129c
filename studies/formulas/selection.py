"""`--where`: the rows that an analysis keeps, and the counts of the others for a flow chart."""

from __future__ import annotations

from collections.abc import Hashable

from murmur import Server
from murmur.protocol.formula_syntax import Node, read
from murmur.studies.disclosure.analysis import EVERYONE, Analysis, Census
from murmur.studies.disclosure.cells import SiteData
from murmur.tables.study import Study

from .expressions import Array, Variable, condition, variable_of

EXCLUDED = "excluded"


class Filtered(Analysis):
    """An analysis of the rows that meet a condition. where: empty for all. A row is excluded if it is not known."""

    where: str = ""

    def selected(self, data: SiteData) -> Array:
        """(N,): the rows that meet the condition."""
        return self._remaining(data)[-1]

    def exclusion_cells(self, data: SiteData, analysed: Array | None = None) -> dict[Hashable, list[Array]]:
        """For `cells`. analysed: the rows of the result, if they are not all selected ones."""
        steps = self._remaining(data)
        after = [*steps[1:], steps[-1] if analysed is None else analysed]
        return {EXCLUDED: [rows & ~kept for rows, kept in zip(steps, after, strict=True)]} if self.where else {}

    def record_exclusions(self, server: Server, census: Census) -> None:
        """For `begin`: put the result's fields about the filter into `server.state["selection"]`."""
        server.state["selection"] = {}
        if not self.where:
            return
        counts = census.cells[EXCLUDED]
        hidden = counts.with_complements(counts.small())
        *rows, incomplete = (None if hide else int(n) for n, hide in zip(counts.rows, hidden, strict=True))
        people = counts.people[hidden]
        few = hidden.any() and max(people.max(), people.sum() - counts.repeated) < counts.limit
        steps = zip(conditions(self.where, self.about), rows, strict=True)
        server.state["selection"] = {
            "where": self.where,
            "screened": None if few else int(census.rows[EVERYONE].rows),
            "exclusions": [{"condition": one.name, "rows": n} for one, n in steps],
            "incomplete": incomplete,
        }

    def _remaining(self, data: SiteData) -> list[Array]:
        steps = [data.known()]
        for one in conditions(self.where, self.about):
            steps.append(steps[-1] & (one.values(data.columns) == 1))
        return steps


def conditions(where: str, study: Study) -> list[Variable]:
    """The conditions that & joins, in their order. Raises OperatorError."""
    return [condition(variable_of(node, study)) for node in _joined(read(where))] if where else []


def where_columns(where: str, study: Study) -> list[str]:
    """The study's columns that a filter needs. Raises OperatorError."""
    return [*dict.fromkeys(name for one in conditions(where, study) for name in one.columns)]


def _joined(node: Node) -> list[Node]:
    return [one for part in node.parts for one in _joined(part)] if node.kind == "&" else [node]
