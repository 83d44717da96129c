"""Hyper-parameter search with Optuna. Each trial is a whole run, which is pruned if it falls behind.

The state is stored in a folder, in Optuna's SQLite storage. A killed search resumes in the middle of a trial, and
continues with the same trials as one that was not killed.
"""

from __future__ import annotations

import fcntl
import json
import logging
import math
import random
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import asdict, dataclass
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING, Any, Literal, Protocol

import numpy as np

from murmur.privacy.dp.accounting import Epsilon
from murmur.protocol.errors import MurmurError, NotAllowed, NotAuthenticated, OperatorError, Unavailable
from murmur.protocol.metrics import lower_is_better, parse_metric
from murmur.protocol.recipe import Recipe, parse_recipe

from .privacy_cost import Spent, epsilons, read_spent, together, written
from .space import Space, Value, grid, with_changes

if TYPE_CHECKING:
    import optuna

log = logging.getLogger(__name__)

FILE = "search.sqlite"
TRIALS = 20  # default if neither the caller nor a grid sets the number

Pruner = Literal["median", "halving", "none"]


class Pruned(Exception):
    """The trial is much worse than others and should end."""


class Backend(Protocol):
    """Runs trials: in a simulation, or on a coordinator with real clients."""

    def cost(self, recipe: Recipe) -> Spent:
        """Privacy cost of a whole run of this recipe, by ledger."""
        ...

    def run(self, attempt: RunningTrial) -> Mapping[str, float]:
        """Run the attempt's recipe, reporting on the way. Returns the final version's metrics.

        Stops the run and re-raises on `Pruned`; a MurmurError fails only this trial.
        """
        ...


@dataclass(frozen=True, kw_only=True, slots=True)
class Trial:
    """A finished trial. value: the metric of its last measured version; None for a failed one.

    version: that version. reason: why it was pruned or failed. run: its id on a coordinator.
    """

    n: int
    state: Literal["complete", "pruned", "failed"]
    params: Mapping[str, Value]
    value: float | None
    version: int
    seconds: float
    reason: str = ""
    run: str = ""


@dataclass(frozen=True, kw_only=True, slots=True)
class Search:
    """The state of a search: its trials in order, and their total privacy cost.

    best: the completed trial with the best value. recipe: its recipe's values, as in a file.
    epsilons: by client, or one for all clients; empty without differential privacy.
    stopped: why it ended before its last trial, empty if it did not.
    """

    metric: str
    direction: Literal["maximize", "minimize"]
    seed: int
    trials: tuple[Trial, ...]
    best: Trial | None
    recipe: Mapping[str, Any]
    epsilons: Mapping[str, Epsilon]
    stopped: str = ""

    def to_json(self) -> dict[str, Any]:
        """Everything as JSON values."""
        return {
            "metric": self.metric,
            "direction": self.direction,
            "seed": self.seed,
            "trials": [asdict(t) for t in self.trials],
            "best": asdict(self.best) if self.best else None,
            "recipe": dict(self.recipe),
            "epsilon": {whose: e.to_json() for whose, e in self.epsilons.items()},
            "stopped": self.stopped,
        }


class RunningTrial:
    """A running trial, for its backend. The data stored here survives a restart."""

    def __init__(self, trial: optuna.Trial, recipe: Recipe, metric: str, pruner: str) -> None:
        self._trial = trial
        self._metric = metric
        self._pruner = pruner
        self._said = dict(trial.storage.get_trial(trial._trial_id).intermediate_values)  # pyright: ignore[reportPrivateUsage]: Optuna's own way to it
        self.n = trial.number + 1
        self.recipe = recipe

    def report(self, version: int, metrics: Mapping[str, float]) -> None:
        """Report the metrics of a version; raises Pruned if the trial should end."""
        if version in self._said or not math.isfinite(metrics.get(self._metric, math.nan)):
            return
        self._said[version] = metrics[self._metric]
        self._trial.report(metrics[self._metric], version)
        if self._trial.should_prune():
            raise Pruned(f"behind the others at version {version} ({self._pruner})")

    @property
    def spent(self) -> Spent:
        """The privacy cost of this trial so far, including before a restart."""
        return read_spent(self._trial.user_attrs)

    def spend(self, spent: Spent) -> None:
        """Store the total privacy cost of this trial so far."""
        self.keep("spent", written(spent))

    def keep(self, name: str, value: Any) -> None:
        self._trial.set_user_attr(name, value)

    def kept(self, name: str) -> Any:
        return self._trial.user_attrs.get(name)


def search(
    base: Mapping[str, Any],
    space: Space,
    backend: Backend,
    *,
    folder: Path,
    metric: str,
    trials: int = 0,
    seed: int = 0,
    pruner: Pruner = "median",
    budget: float = 0.0,
    on_start: Callable[[int, Mapping[str, Value]], None] | None = None,
    on_trial: Callable[[Trial], None] | None = None,
) -> Search:
    """Try values from the space in the base recipe until there are `trials` trials, including those of earlier calls.

    metric: for example "accuracy", "loss", "auc:max" or "ece:min"; without a suffix, the recipe or the name decides.
    trials: 0 means one for each point of a grid, otherwise 20. A space of at most `trials` combinations is tried
    completely.
    budget: the epsilon that all trials together may spend, 0 for no limit. A trial that could exceed it is not started.
    Raises OperatorError if the folder has another search, or another process is running this one.
    """
    optuna = _optuna()
    name = parse_metric(metric)[0]
    wanted = "minimize" if lower_is_better(metric, parse_recipe(deepcopy(dict(base))).directions) else "maximize"
    points = grid(space)
    most = trials or len(points) or TRIALS
    if len(points) > most:
        points = []
    random.Random(seed).shuffle(points)
    stopped = ""
    with _held(folder), _storage(folder / FILE) as storage:
        study = optuna.create_study(
            storage=storage,
            study_name="murmur",
            load_if_exists=True,
            direction=wanted,
            pruner=_pruner(pruner),
        )
        about = {"recipe": base, "space": {k: repr(d) for k, d in space.items()}, "metric": metric, "seed": seed}
        _same_search(study, folder, json.loads(json.dumps(about | {"pruner": pruner})))
        direction = "minimize" if study.direction.name == "MINIMIZE" else "maximize"  # a stored search keeps its own
        if direction != wanted:
            log.warning(f"the search in {folder} continues to {direction} {name}; to {wanted} it, give another --dir")
        for point in points:
            study.enqueue_trial(point, skip_if_exists=True)
        most = min(most, len(points) or most)
        while not stopped:
            trial = _next(study, seed, most)
            if trial is None:
                break
            params = {k: dimension.suggest(trial, k) for k, dimension in space.items()}
            if on_start:
                on_start(trial.number + 1, params)
            stopped = _try(study, trial, with_changes(base, params), backend, name, pruner, budget)
            if on_trial and not stopped:
                on_trial(_trial(study.get_trials(deepcopy=False)[trial.number]))
        return _found(study, base, name, direction, seed, stopped)


# Trials


def _next(study: optuna.Study, seed: int, most: int) -> optuna.Trial | None:
    """The interrupted trial of a killed process, or a new one; None if there are enough."""
    optuna = _optuna()
    states = optuna.trial.TrialState
    known = study.get_trials(deepcopy=False)
    left = next((t for t in known if t.state == states.RUNNING), None)
    number = left.number if left else sum(t.state != states.WAITING for t in known)
    # Depends on the trial's number, so that a resumed search continues with the same values.
    drawn = int(np.random.SeedSequence([seed, number]).generate_state(1)[0])
    study.sampler = optuna.samplers.TPESampler(seed=drawn)
    if left:
        return optuna.trial.Trial(study, left._trial_id)  # pyright: ignore[reportPrivateUsage]: there is no other way
    return study.ask() if number < most else None


def _try(
    study: optuna.Study,
    trial: optuna.Trial,
    values: Mapping[str, Any],
    backend: Backend,
    metric: str,
    pruner: str,
    budget: float,
) -> str:
    """Run a trial and report it to the study. Returns why the search must stop before it, otherwise nothing."""
    states = _optuna().trial.TrialState
    began = monotonic()
    state = states.PRUNED
    value = None
    reason = ""
    try:
        recipe = parse_recipe(deepcopy(dict(values)), where=f"trial {trial.number + 1}")
        if over := _over_budget(study, recipe, backend, budget):
            return over
        attempt = RunningTrial(trial, recipe, metric, pruner)
        final = backend.run(attempt)
        value = final.get(metric)
        if value is None:
            known = ", ".join(sorted(final)) or "none"
            raise OperatorError(f"the run has no metric {metric!r} (it has: {known}): name it in the recipe's metrics")
        if not math.isfinite(value):
            raise OperatorError(f"{metric} is not finite")
        state = states.COMPLETE
        attempt.keep("version", recipe.rounds)
    except Pruned as pruned:
        reason = str(pruned)
    except (Unavailable, NotAuthenticated, NotAllowed):
        raise  # not the trial's fault: it resumes when the coordinator is back
    except MurmurError as error:
        # Reported as pruned, because the sampler ignores failed trials and would try similar values again.
        reason, value = f"failed: {error.detail}", None
    trial.set_user_attr("reason", reason)
    trial.set_user_attr("seconds", trial.user_attrs.get("seconds", 0.0) + monotonic() - began)
    study.tell(trial, value if state == states.COMPLETE else None, state=state)
    return ""


def _over_budget(study: optuna.Study, recipe: Recipe, backend: Backend, budget: float) -> str:
    if not budget:
        return ""
    spent = [read_spent(t.user_attrs) for t in study.get_trials(deepcopy=False)]
    cost = backend.cost(recipe)
    after = epsilons(recipe, {k: v for k, v in together(*spent, cost).items() if k in cost})
    worst = max(after.values(), key=lambda e: e.value, default=None)
    if worst is None or worst.value <= budget:
        return ""
    return (
        f"the privacy budget: one more trial could bring epsilon to {worst.value:.3g} at delta {worst.delta:g}, "
        f"{worst.unit}-level, and {budget:g} is allowed for all"
    )


# Study


def _trial(frozen: optuna.trial.FrozenTrial) -> Trial:
    attributes = frozen.user_attrs
    said = frozen.intermediate_values
    reason: str = attributes.get("reason", "")
    complete = frozen.state.name == "COMPLETE"
    failed = reason.startswith("failed: ")
    last = max(said, default=0)
    return Trial(
        n=frozen.number + 1,
        state="complete" if complete else "failed" if failed else "pruned",
        params=dict(frozen.params),
        value=frozen.value if complete else None if failed else said.get(last),
        version=attributes.get("version", last),
        seconds=attributes.get("seconds", 0.0),
        reason=reason.removeprefix("failed: "),
        run=attributes.get("run", ""),
    )


def _found(
    study: optuna.Study,
    base: Mapping[str, Any],
    metric: str,
    direction: Literal["maximize", "minimize"],
    seed: int,
    stopped: str,
) -> Search:
    known = study.get_trials(deepcopy=False)
    over = tuple(_trial(t) for t in known if t.state.is_finished())
    sign = 1 if direction == "maximize" else -1
    complete = [t for t in over if t.state == "complete"]
    best = max(complete, key=lambda t: sign * (t.value or 0.0), default=None)  # the first of equal ones
    spent = together(*(read_spent(t.user_attrs) for t in known))
    return Search(
        metric=metric,
        direction=direction,
        seed=seed,
        trials=over,
        best=best,
        recipe=with_changes(base, best.params if best else {}),
        epsilons=epsilons(parse_recipe(deepcopy(dict(base))), spent),
        stopped=stopped,
    )


def _pruner(name: Pruner) -> optuna.pruners.BasePruner:
    """Source: Li et al. 2020, "A System for Massively Parallel Hyperparameter Tuning" (ASHA), for "halving"."""
    pruners = _optuna().pruners
    if name == "median":
        return pruners.MedianPruner(n_startup_trials=4, n_warmup_steps=2)
    if name == "halving":
        return pruners.SuccessiveHalvingPruner(min_resource=1, reduction_factor=2)
    if name == "none":
        return pruners.NopPruner()
    raise OperatorError(f"pruner {name!r}: median, halving or none")


@contextmanager
def _storage(path: Path) -> Generator[optuna.storages.RDBStorage]:
    """Open a SQLite file that survives a killed process. A power loss may cost the last trial."""
    from sqlalchemy import event

    def on_connect(connection: Any, _: object) -> None:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA synchronous = NORMAL")  # otherwise, each stored value waits for the disk

    storage = _optuna().storages.RDBStorage(f"sqlite:///{path.resolve()}")
    event.listen(storage.engine, "connect", on_connect)
    storage.engine.dispose()  # reopen connections that lack these settings
    try:
        yield storage
    finally:
        storage.remove_session()
        storage.engine.dispose()


def _same_search(study: optuna.Study, folder: Path, about: dict[str, Any]) -> None:
    before = study.user_attrs.get("search")
    if before is None:
        study.set_user_attr("search", about)
    elif before != about:
        differs = ", ".join(sorted(k for k in about if before.get(k) != about[k]))
        raise OperatorError(f"{folder} holds a search with another {differs}: give another --dir, or remove the folder")


@contextmanager
def _held(folder: Path) -> Generator[None]:
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            raise OperatorError(f"another process is running the search in {folder}") from None
        yield


def _optuna() -> Any:
    try:
        import optuna
    except ImportError:
        raise OperatorError("a search needs Optuna: pip install optuna") from None
    optuna.logging.set_verbosity(optuna.logging.WARNING)
    return optuna
