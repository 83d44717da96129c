"""What the runs of a comparison share, and how one of them is simulated."""

import json
from collections.abc import Mapping, Sequence
from copy import copy, deepcopy
from dataclasses import dataclass, fields, replace
from hashlib import file_digest, sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any

from murmur.engine.compute.devices import default_device
from murmur.engine.compute.randomness import seeded
from murmur.engine.task.task import is_task, load_task
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.choices import Choices
from murmur.protocol.recipes.resolve import Resolved
from murmur.protocol.recipes.short_form import short_form
from murmur.protocol.system.callables import signature_of

from ..algorithm_identity import fingerprint
from ..backends.base import Backend
from ..blame import noting
from ..central_test import CentralTest
from ..federation import Federation, find_source, load_federation
from ..history import History
from ..resolve_recipe import Secure, resolve_recipe
from ..run import simulate
from ..worlds.settings import World
from .array_test import ArrayTest
from .candidates import Candidate, without_algorithm
from .effects import require_effect
from .federation_identity import identify

if TYPE_CHECKING:
    from ..run_store import RunStore


@dataclass(frozen=True, kw_only=True, slots=True)
class Trial:
    """One algorithm with one seed: a point of the sweep that a comparison is.

    Attributes:
        description: That of its stored run, by which the dashboard groups runs whose recipes are equal.
    """

    candidate: Candidate
    seed: int
    key: str
    description: str

    @classmethod
    def of(cls, candidate: Candidate, seed: int) -> Trial:
        """Return the trial, whose key covers what its folder's settings don't: the algorithm and the seed."""
        strategy = short_form(candidate.resolved_strategy)
        description = candidate.name
        if candidate.algorithm is not None and strategy.get("sha256") == fingerprint(candidate.algorithm):
            # The user's own algorithm may read settings that the recipe's hash does not cover.
            with_settings = fingerprint(candidate.algorithm, with_settings=True)
            if with_settings != strategy["sha256"]:
                description += f" #{with_settings[:8]}"

        identity = json.dumps([description, strategy, dict(candidate.train), seed], sort_keys=True, default=repr)
        key = sha256(identity.encode()).hexdigest()[:16]
        return cls(candidate=candidate, seed=seed, key=key, description=description)

    @property
    def params(self) -> dict[str, str | int]:
        return {"algorithm": self.candidate.name, "seed": self.seed}


@dataclass(frozen=True, kw_only=True, slots=True)
class Experiment:
    """The settings that all algorithms of a comparison share. `compare` explains them."""

    source: Any
    recipe: Recipe
    clients: int | None
    options: Mapping[str, Any]
    rounds: int | None
    cohort: int | None
    train: Mapping[str, Any]
    secure: Secure
    test: CentralTest | ArrayTest | None
    world: World | None
    backend: Backend
    init: Path | None = None

    def with_metrics(self, metrics: Sequence[str]) -> Experiment:
        """Return the experiment with these metrics instead of the task's, unless its recipe names some."""
        if "metrics" in Choices.of(self.recipe).chosen:
            return self
        return replace(self, recipe=self.recipe.model_copy(update={"metrics": tuple(metrics)}))

    @property
    def seeds_federation(self) -> bool:
        """Whether a function creates the federation and gets each run's seed."""
        create = find_source(str(self.source)) if isinstance(self.source, str | Path) else self.source
        if not callable(create) or is_task(create):
            return False
        return "seed" in signature_of(create).parameters and "seed" not in self.options

    def federation(self, seed: int) -> Federation:
        """Create the clients for a seed, which also decides what the function draws from the global generators."""
        options = {**self.options, "seed": seed} if self.seeds_federation else self.options
        with seeded(seed, default_device()):
            federation, _ = load_federation(self.source, self.clients, options, self.recipe)
            return federation.with_task_options(self.recipe.code_options)

    def identify(self, federation: Federation, seed: int) -> dict[str, str]:
        """Return hashes of a seed's clients, data, first model and test data."""
        test = self._central_test(federation)
        test_task = test.task if test and not isinstance(test.task, str) else None
        return identify(federation, seed, test_task)

    def resolve(self, federation: Federation, candidate: Candidate | None = None) -> Resolved:
        """Return the recipe of a candidate's runs, or of FedAvg's, or raise OperatorError if it is invalid."""
        strategy = candidate.resolved_strategy if candidate else without_algorithm(self.recipe.strategy)
        train = {**self.train, **candidate.train} if candidate else self.train
        return resolve_recipe(
            self.recipe,
            federation,
            strategy=strategy,
            train=train,
            rounds=self.rounds,
            seed=0,
            cohort=self.cohort,
            secure=self.secure,
            has_world=self.world is not None,
        )

    def settings(self, federation: Federation) -> dict[str, Any]:
        """Return everything but the data that decides the results of all algorithms, as nested JSON values."""
        without_effect = {"name", "task", "description", "tags", "seed"}
        settings = short_form(self.resolve(federation).recipe, exclude=without_effect)
        # Other objects, such as arrays, are recognized by the data that they lead to.
        settings["options"] = {
            name: value for name, value in self.options.items() if isinstance(value, bool | int | float | str)
        }
        if test := self._central_test(federation):
            settings["test"] = {field.name: getattr(test, field.name) for field in fields(test) if field.name != "task"}
        if isinstance(script_arguments := self.options.get("args"), list):
            settings["options"]["args"] = repr(script_arguments)
        if self.init:
            with self.init.open("rb") as file:
                settings["init"] = file_digest(file, "sha256").hexdigest()
        if self.world:
            settings["world"] = self.world.model_dump(mode="json")
        return json.loads(json.dumps(settings))

    def simulate(
        self,
        trial: Trial,
        identity: Mapping[str, str],
        *,
        tag: str,
        store: RunStore | None,
        resume: str,
        progress: bool,
    ) -> History:
        """Simulate a trial, or continue its run `resume`.

        Args:
            trial: The algorithm and the seed.
            identity: What `identify` has returned for this seed before.
            tag: The tag that all stored runs of the comparison have.
            store: Stores the run, if given.
            resume: The id of the trial's interrupted run, or "".
            progress: Show the progress in notebooks and terminals.

        Raises:
            OperatorError: If the federation is not the same as before.
        """
        federation = self.federation(trial.seed)
        check_repeatable(identity, self.identify(federation, trial.seed), trial.seed)

        candidate = trial.candidate
        labels = {"description": trial.description, "tags": (*self.recipe.tags, tag)}
        # With `task_options`, `simulate` would call the function again, and not with seeded generators.
        clients = copy(federation)
        clients.remake = lambda _options: federation
        return simulate(
            clients,
            self.recipe.model_copy(update=labels),
            strategy=candidate.strategy,
            algorithm=deepcopy(candidate.algorithm),  # a run may change its object
            train={**self.train, **candidate.train},
            rounds=self.rounds,
            seed=trial.seed,
            cohort=self.cohort,
            secure=self.secure,
            backend=self.backend,
            world=self.world,
            test=self._central_test(federation),
            init=self.init,
            by_client=True,
            store=store,
            resume=resume,
            progress=progress,
        )

    def check(self, federation: Federation, candidate: Candidate) -> None:
        """Raise OperatorError if the candidate can't run with these settings."""
        with noting(f"for {candidate.name}"):
            recipe, provenance = self.resolve(federation, candidate)
            require_effect(provenance.profile.kind, [f"train.{name}" for name in candidate.train])
            if recipe.train.steps and "epochs" in candidate.train:
                raise OperatorError("train.steps replaces train.epochs: also give this algorithm train.steps=0")

    def _central_test(self, federation: Federation) -> CentralTest | None:
        if isinstance(self.test, ArrayTest):
            return self.test.for_task(federation.task(federation.ids[0]))
        if self.test and self.test.task and isinstance(self.test.task, str):
            return replace(self.test, task=load_task(self.test.task, {}))
        return self.test


def check_repeatable(first: Mapping[str, str], second: Mapping[str, str], seed: int) -> None:
    """Raise OperatorError if two federations for the same seed have different identities."""
    if different := [name for name in first if first[name] != second[name]]:
        raise OperatorError(
            f"with seed {seed}, the federation has other {' and '.join(different)} each time, so the algorithms can't "
            "be compared: give its function a parameter `seed`, and draw all random numbers from it"
        )
