"""Tests versions on data that no client of a round has, and ends a run that no longer improves or reaches a target."""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from murmur.aggregation.algorithm.base import Algorithm, overrides
from murmur.engine.model.files import build_model
from murmur.engine.shared.tasks import use_values_in
from murmur.engine.task.task import Task, load_task
from murmur.protocol.errors import OperatorError
from murmur.protocol.metrics import Totals, add_metrics, parse_metric, why_target_is_unclear
from murmur.protocol.recipe import Recipe
from murmur.rounds.early_stop import why_stop

from .federation import Federation
from .history import Round, count_training_rounds
from .measuring import evaluate_version, load_test_sets

ONLY_SHARED_MODEL = "gives each client a model of its own, but the central test measures only the shared one"


@dataclass(frozen=True, kw_only=True, slots=True)
class CentralTest:
    """Which data versions are tested on, in addition to the cohorts' test data, and when the run ends early.

    Attributes:
        clients: Number of clients to hold out, selected by the run's seed. They never train, and their test data is the
            test set.
        task: Use this task's test data instead ("module:Class" or "file.py:Class", or the task itself).
        every: Number of training rounds between tests; the first and the last version are always tested.
        patience: The run ends if `metric` has not improved in this many tests; 0: never.
        metric: "name", or "name:min" or "name:max" to state its direction.
        target: The run ends with the first tested version whose `metric` has this value or a better one.
    """

    clients: int = 0
    task: Task | str = ""
    every: int = 1
    patience: int = 0
    metric: str = "loss"
    target: float | None = None

    def __post_init__(self) -> None:
        if bool(self.clients) == bool(self.task):
            raise OperatorError("a central test needs either clients or task")
        if self.clients < 0 or self.every < 1 or self.patience < 0:
            raise OperatorError("a test needs clients >= 0, every >= 1 and patience >= 0")
        parse_metric(self.metric)


def is_personalized(algorithm: Algorithm | None) -> bool:
    """Return whether an algorithm's clients load weights of their own before they measure."""
    return algorithm is not None and overrides(algorithm, "use")


def hold_out(federation: Federation, count: int, seed: int) -> tuple[Federation, Federation]:
    """Split a federation into the clients that train and `count` held-out ones, reproducibly from the seed."""
    if count >= len(federation):
        raise OperatorError(f"{count} clients should be held out, but the federation has {len(federation)}")
    held_out = set(random.Random(f"{seed}/held-out").sample(federation.ids, count))
    remaining = [client for client in federation.ids if client not in held_out]
    return federation.of(remaining), federation.of(held_out)


class CentralTestRunner:
    """Tests versions as a `CentralTest` says, and decides when the run ends."""

    def __init__(
        self, test: CentralTest, held_out: Federation | None, recipe: Recipe, version: Path | None = None
    ) -> None:
        """Load the test data: that of the held-out clients if there are any, otherwise that of the test's task.

        The tasks prepare it with the shared values of `version`.

        Raises:
            OperatorError: If a task can't be evaluated here, or the direction of a target is unknown.
        """
        if test.target is not None and (why := why_target_is_unclear(test.metric, recipe.directions)):
            raise OperatorError(why)

        self._test = test
        self._stop_metric = parse_metric(test.metric)[0]
        self._can_end_run = bool(test.patience) or test.target is not None
        self._directions = recipe.directions
        self._metrics = tuple(dict.fromkeys((*recipe.metrics, self._stop_metric)))

        if held_out:
            tasks = {client: held_out.task(client) for client in held_out.ids}
        else:
            tasks = {"the test task": load_task(test.task, {}) if isinstance(test.task, str) else test.task}
        if version is not None:
            for task in tasks.values():
                use_values_in(version, task)
        test_sets = load_test_sets(tasks, "test")
        # Clients whose models differ, for example in how they scale their inputs, are each measured with their own.
        share_model = held_out is None or held_out.same_model
        groups = [test_sets] if share_model else [[test_set] for test_set in test_sets]
        self._models_with_data = [(build_model(group[0].task), group) for group in groups]

    def is_due(self, rounds: Sequence[Round], *, is_last: bool) -> bool:
        """Return whether the version after these rounds is tested."""
        return is_last or (rounds[-1].trains and count_training_rounds(rounds) % self._test.every == 0)

    def test(self, version: Path) -> Totals:
        """Return the sum and count of each metric over the whole test set."""
        totals = Totals()
        for module, test_sets in self._models_with_data:
            add_metrics(totals, evaluate_version(version, module, test_sets, self._metrics))
        if self._can_end_run and self._stop_metric not in totals:
            metric_list = ", ".join(totals) or "none"
            raise OperatorError(f"the test measures no {self._stop_metric!r} to wait for: name one of {metric_list}")
        return totals

    def why_stop(self, tests: Sequence[tuple[int, Totals]]) -> str:
        """Return why the run ends now, or "" if it continues.

        Args:
            tests: Each version's number with its test result, in order. The result is empty if it was not tested.
        """
        if not self._can_end_run:
            return ""

        values: list[tuple[int, float]] = []
        for version, totals in tests:
            if totals:
                total, count = totals[self._stop_metric]
                values.append((version, total / count))

        test = self._test
        return why_stop(test.metric, test.patience, values, self._directions, unit="tests", target=test.target)
