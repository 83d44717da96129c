"""The arguments of `murmur compare` as JSON. As a program, it simulates one of the comparison's trials for --jobs."""

import json
import sys
from pathlib import Path
from typing import Any, cast

from pydantic import BaseModel

from murmur.engine.task.task import find
from murmur.protocol.errors import MurmurError, OperatorError
from murmur.protocol.recipe import Recipe
from murmur.simulation import Backend, CentralTest
from murmur.simulation.federation import default_clients, find_source
from murmur.simulation.resolve_recipe import Secure, load_simulated_recipe
from murmur.simulation.search.array_test import ArrayTest
from murmur.simulation.search.candidates import Candidate, make_candidates
from murmur.simulation.search.experiment import Experiment, Trial
from murmur.simulation.search.experiment_folder import read_record
from murmur.simulation.search.trial_runner import TrialRunner
from murmur.simulation.sigterm import ended_by_sigterm
from murmur.simulation.worlds.settings import load_world


class CompareCall(BaseModel, frozen=True):
    """The arguments that decide how a trial is simulated. `changes` are those of --set, as for `load_recipe`."""

    federation: str
    algorithms: list[str]
    clients: int | None
    rounds: int | None
    cohort: int | None
    secure: str | None
    backend: str
    world: str | None
    options: dict[str, Any]
    changes: dict[str, Any]
    test_clients: int
    test_task: str
    test_every: int
    folder: Path
    store: Path
    recipe_file: Path | None = None
    init: Path | None = None

    def load(self) -> tuple[Experiment, list[Candidate]]:
        """Load the recipe, the test and the algorithms, or raise OperatorError."""
        experiment = Experiment(
            source=self.federation,
            recipe=self._load_recipe(),
            clients=self.clients or default_clients(find_source(self.federation), self.options),
            options=self.options,
            rounds=self.rounds,
            cohort=self.cohort,
            train={},
            secure=cast(Secure, self.secure),
            test=self._load_test(),
            world=load_world(self.world) if self.world else None,
            backend=cast(Backend, self.backend),
            init=self.init,
        )
        return experiment, make_candidates(self.algorithms, experiment.recipe.strategy)

    def command_of(self, trial: Trial) -> tuple[str, ...]:
        """Return the arguments after `python -m` that simulate a trial."""
        return (
            "murmur.commands.simulation.compare_call",
            self.model_dump_json(),
            trial.candidate.name,
            str(trial.seed),
            trial.key,
        )

    def _load_recipe(self) -> Recipe:
        changes = dict(self.changes)
        if self.secure is not None:  # a recipe is validated as a whole, including masks
            changes.setdefault("secure__on", self.secure != "off")
        return load_simulated_recipe(self.federation, changes, self.recipe_file)

    def _load_test(self) -> CentralTest | ArrayTest | None:
        if not self.test_clients and not self.test_task:
            if self.test_every > 1:
                raise OperatorError("--test-every needs --test-clients or --test-task")
            return None

        if self.test_task and not self.test_clients:
            named = find(self.test_task)
            if not callable(named):
                return ArrayTest.of(named, self.test_every)
        return CentralTest(clients=self.test_clients, task=self.test_task, every=self.test_every)


def _simulate_trial(call: CompareCall, name: str, seed: int, key: str) -> str:
    """Return the trial's history as JSON, or why it failed."""
    experiment, candidates = call.load()
    trial = Trial.of(next(candidate for candidate in candidates if candidate.name == name), seed)
    record = read_record(call.folder)
    experiment = experiment.with_metrics(record.settings["metrics"])
    # This process has read the files again, perhaps hours after the comparison began.
    if trial.key != key or experiment.settings(experiment.federation(0)) != record.settings:
        raise OperatorError("the recipe or the algorithm has changed since the comparison began")

    runner = TrialRunner(experiment=experiment, record=record, folder=call.folder, store=call.store, progress=False)
    result = runner.run(trial)
    return json.dumps(result.history) if result.history else f"error: {result.reason}"


def main() -> None:
    call_json, name, seed, key = sys.argv[1:]
    try:
        with ended_by_sigterm():
            last_line = _simulate_trial(CompareCall.model_validate_json(call_json), name, int(seed), key)
    except MurmurError as error:
        last_line = f"error: {error.detail_with_notes}"
    sys.stdout.write(f"\n{last_line}\n")  # the task's own output may lack its last line break


if __name__ == "__main__":
    main()
