"""The privacy spent as far as the coordinator knows it: by run, and by data owner over all runs."""

from typing import Literal

from pydantic import Field

from .base import View
from .runs import PrivacyView


class RunBudget(View):
    """A run's privacy budget.

    Attributes:
        mode: The recipe's `dp.mode`. "local" is accounted for at each site and not reported.
        done: The number of completed rounds.
        planned: The number of all rounds.
        spent: The epsilon so far; None if there is no bound.
        forecast: The epsilon if each remaining round is summed once.
        rounds: By data owner, how many of its updates were accepted for a sum.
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
    """The privacy that a data owner has spent over all runs.

    By basic composition (Dwork and Roth 2014, theorem 3.16), the sums of epsilon and delta bound what all these models
    together reveal about the owner.

    Attributes:
        epsilon: The sum over the runs that protect whole clients; None if one of them is infinite.
        delta: The sum over the same runs.
        counted: The number of these runs.
        unbounded: The number of runs without differential privacy, which have no bound.
        local: The number of runs that the owner accounts for itself.
    """

    client: str
    epsilon: float | None
    delta: float
    counted: int = 0
    unbounded: int = 0
    local: int = 0
