"""The privacy spent as far as the coordinator knows it: by run, and by data owner over all runs."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from . import PrivacyView, View


class RunBudget(View):
    """A run's budget. mode: the recipe's `dp.mode`; "local" is accounted for at each site and not reported.

    spent: epsilon so far, None if there is no bound. forecast: epsilon if each remaining round is summed once.
    rounds: how many updates of each data owner were accepted for a sum.
    """

    run: str
    name: str
    state: str
    mode: Literal["off", "central", "distributed", "local"]
    done: int
    planned: int
    delta: float
    budget: float
    spent: PrivacyView | None = None
    forecast: float | None = None
    simulated: bool = False
    rounds: dict[str, int] = Field(default_factory=dict)

    @property
    def share(self) -> float | None:
        """The share of the budget that is spent."""
        if not self.budget or self.spent is None or self.spent.value is None:
            return None
        return self.spent.value / self.budget


class BudgetPage(View):
    """The budgets of a page of runs; the other fields are those of `RunPage`."""

    budgets: tuple[RunBudget, ...]
    total: int
    after: str = ""
    before: str = ""


class OwnerBudget(View):
    """A data owner over all runs. epsilon, delta: the sums over the runs that protect whole clients.

    By basic composition (Dwork and Roth 2014, theorem 3.16) they bound what all these models together reveal about the
    owner. None if one of them is infinite. counted: the number of these runs. unbounded: of runs without differential
    privacy, which have no bound. local: of runs that the owner accounts for itself.
    """

    client: str
    epsilon: float | None
    delta: float
    counted: int = 0
    unbounded: int = 0
    local: int = 0
