"""`Merging`: an analysis that merges a rare level of a variable with a neighbour, instead of refusing the question.

Withholding only the rare level's estimate would not do, because the totals and the other estimates give its counts.

The server *decides* in the counting rounds, and sites count again after each decision. A decision is the name of an
empty tensor in the model, because what sites send may only depend on names and shapes:

    merge.<variable>.<level>.<level>    these two levels, by their positions in the formula and the dictionary, are one
"""

from abc import abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, Self

import torch

from murmur import Server, Tensors
from murmur.studies.formulas.formula import Formula
from murmur.studies.formulas.merged import all_groups
from murmur.studies.formulas.selection import Filtered
from murmur.studies.formulas.variables import Variable

from .analysis import Census
from .levels import Levels

DECIDED = "decided/"
MERGE = "merge"


class Merging(Filtered):
    """An analysis of a formula whose rare levels are merged.

    Attributes:
        merge_rare: Whether to merge them. Otherwise `begin` refuses the analysis.
        decisions: The server's decisions so far, with spaces between them. `adapted` sets them in every round.
    """

    merge_rare: bool = True
    decisions: str = ""

    @property
    @abstractmethod
    def asked_formula(self) -> Formula:
        """The formula before any level is merged."""

    @abstractmethod
    def decide(self, census: Census) -> list[str]:
        """Return the next decisions, such as those of `merge`; none if the analysis can begin or must be refused."""

    @property
    def merged(self) -> dict[str, list[list[str]]]:
        """The groups of merged categories, by variable."""
        pairs_by_index: dict[int, list[set[int]]] = {}
        for kind, *numbers in (decision.split(".") for decision in self.decisions.split()):
            if kind == MERGE:
                index, *levels = map(int, numbers)
                pairs_by_index.setdefault(index, []).append({*levels})

        merged: dict[str, list[list[str]]] = {}
        for index, pairs in sorted(pairs_by_index.items()):
            variable = self.asked_formula.variables[index]
            categories = variable.column.categories
            merged[variable.name] = [[categories[level] for level in group] for group in _connected(pairs)]
        return merged

    @property
    def merged_fields(self) -> dict[str, Any]:
        """The result's fields about merged levels. Without any, they stay unset, so that its JSON omits them."""
        return {"merged_levels": self.merged} if self.merged else {}

    def merge(self, variable: Variable, levels: Levels) -> Iterator[str]:
        """Yield the decisions that merge each rare level with its partner. `levels` are those after earlier merges."""
        index = [asked.name for asked in self.asked_formula.variables].index(variable.name)
        categories = self.asked_formula.variables[index].column.categories
        groups = all_groups(categories, self.merged.get(variable.name, ()))
        first_levels = [categories.index(group[0]) for group in groups]
        for level, partner in levels.partners().items():
            yield f"{MERGE}.{index}.{first_levels[level]}.{first_levels[partner]}"

    def with_decisions(self, decisions: Sequence[str]) -> Self:
        """Return the analysis with further decisions."""
        return replace(self, decisions=" ".join(sorted({*self.decisions.split(), *decisions})))

    def adapted(self, model: Tensors) -> Self:
        return replace(self, decisions=" ".join(sorted(model.under(DECIDED))))

    def adapt(self, server: Server, census: Census) -> bool:
        decisions = self.decide(census)
        server.model |= {DECIDED + decision: torch.zeros(0) for decision in decisions}
        return bool(decisions)


def _connected(pairs: Sequence[set[int]]) -> list[list[int]]:
    """Return the groups that these pairs link, each sorted."""
    groups: list[set[int]] = []
    for pair in pairs:
        linked = [group for group in groups if group & pair]
        groups = [group for group in groups if group not in linked]
        groups.append(pair.union(*linked))
    return sorted(map(sorted, groups))
