"""Tests versions on data that no client of a round has, and ends a run that no longer improves."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from murmur.clients.engine.state import built
from murmur.clients.task import Task, load_task
from murmur.protocol.errors import OperatorError
from murmur.protocol.metrics import Totals, parse_metric
from murmur.protocol.recipe import Recipe
from murmur.rounds.early_stop import why_stop

from .federation import Federation
from .measuring import measured_on, totals_of


@dataclass(frozen=True, kw_only=True, slots=True)
class CentralTest:
    """Which data versions are tested on, in addition to the cohorts' test data, and when the run ends early.

    Attributes:
        clients: Number of clients to hold out, selected by the run's seed. They never train, and their test data is the
            test set.
        task: Use this task's test data instead ("module:Class" or "file.py:Class", or the task itself).
        every: Number of rounds between tests; the first and the last version are always tested.
        patience: The run ends if `metric` has not improved in this many tests; 0: never.
    metric: "name", or "name:min" or "name:max" to state its direction.
    """

    clients: int = 0
    task: Task | str = ""
    every: int = 1
    patience: int = 0
    metric: str = "loss"

    def __post_init__(self) -> None:
        if bool(self.clients) == bool(self.task):
            raise OperatorError("a central test needs either clients or task")
        if self.clients < 0 or self.every < 1 or self.patience < 0:
            raise OperatorError("a test needs clients >= 0, every >= 1 and patience >= 0")
        parse_metric(self.metric)


def hold_out(federation: Federation, count: int, seed: int) -> tuple[Federation, Federation]:
    """The federation without `count` of its clients, and a federation of these; reproducible from the seed."""
    if count >= len(federation):
        raise OperatorError(f"{count} clients should be held out, but the federation has {len(federation)}")
    held = set(random.Random(f"{seed}/held-out").sample(federation.ids, count))
    return federation.of(c for c in federation.ids if c not in held), federation.of(held)


class CentralTestRunner:
    """Tests versions as a `CentralTest` says, and decides when the run ends."""

    def __init__(self, test: CentralTest, held: Federation | None, recipe: Recipe) -> None:
        """held: the clients that are held out. Raises OperatorError for a task that can't be evaluated here."""
        self._test = test
        self._rounds = recipe.rounds
        self._name = parse_metric(test.metric)[0]
        self._directions = recipe.directions
        self._metrics = tuple(dict.fromkeys((*recipe.metrics, self._name)))
        if held:
            tasks = {client: held.task(client) for client in held.ids}
        else:
            tasks = {"the test task": load_task(test.task, {}) if isinstance(test.task, str) else test.task}
        self._members = [measured_on(task, "test", name) for name, task in tasks.items()]
        self._module = built(self._members[0].task)

    def due(self, n: int) -> bool:
        return n % self._test.every == 0 or n == self._rounds

    def test(self, version: Path) -> Totals:
        """Sums and counts of the metrics over the whole test set."""
        found = totals_of(version, self._module, self._members, self._metrics)
        if self._test.patience and self._name not in found:
            known = ", ".join(found) or "none"
            raise OperatorError(f"the test measures no {self._name!r} to wait for: name one of {known}")
        return found

    def enough(self, tests: Sequence[tuple[int, Totals]]) -> str:
        """Why the run ends now, empty if it continues. tests: of versions in order, empty for untested ones."""
        name = self._name
        values = [(n, totals[name][0] / totals[name][1]) for n, totals in tests if totals]
        return why_stop(self._test.metric, self._test.patience, values, self._directions, unit="tests")
