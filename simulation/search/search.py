"""Hyper-parameter search with Optuna. Each trial is a whole run, which is pruned if it falls behind.

The state is stored in a folder, in Optuna's SQLite storage. A killed search resumes in the middle of a trial, and
continues with the same trials as one that was not killed.
"""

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
from murmur.protocol.system.locks import try_lock

from .effects import script_arguments
from .privacy_cost import Spent, combine_ledgers, epsilons, read_spent, spent_to_json
from .space import Space, Value, grid, with_changes

if TYPE_CHECKING:
    import optuna

log = logging.getLogger(__name__)

FILE = "search.sqlite"
DEFAULT_TRIALS = 20  # if neither the caller nor a grid sets the number
# Some values of these settings rule out `auto`.
_DECIDE_STRATEGY = ("strategy.", "dp.", "cohort.", "secure.", "parallel.", "train.standardize")
_FAILED = "failed: "  # the prefix of a stored reason that tells a failed trial from a pruned one

Pruner = Literal["median", "halving", "none"]
Direction = Literal["maximize", "minimize"]


class Pruned(Exception):
    """The trial is much worse than others and should end."""


class Backend(Protocol):
    """Runs trials: in a simulation, or on a coordinator with real clients."""

    def cost(self, recipe: Recipe) -> Spent:
        """Return the privacy cost of a whole run of this recipe, by ledger."""
        ...

    def run(self, attempt: RunningTrial) -> Mapping[str, float]:
        """Run the trial's recipe, report each version's metrics to the trial, and return those of the final version.

        If a report raises `Pruned`, stop the run and re-raise it. A MurmurError fails only this trial.
        """
        ...


@dataclass(frozen=True, kw_only=True, slots=True)
class Trial:
    """A finished trial.

    Attributes:
        n: Its number, from 1.
        params: The values that it tried, by dotted name.
        value: The metric of its last measured version; None for a failed trial.
        version: The number of that version.
        reason: Why it was pruned or failed.
        run: Its id on a coordinator.
        sites: The sites that measured its value there; empty if each round samples some.
    """

    n: int
    state: Literal["complete", "pruned", "failed"]
    params: Mapping[str, Value]
    value: float | None
    version: int
    seconds: float
    reason: str = ""
    run: str = ""
    sites: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True, slots=True)
class Search:
    """The state of a search: its trials in order, and their total privacy cost.

    Attributes:
        best: The completed trial with the best value.
        recipe: The values of that trial's recipe, as in a file.
        epsilons: The cost by client, or one for all clients; empty without differential privacy.
        stopped: Why the search ended before its last trial; empty if it did not.
    """

    metric: str
    direction: Direction
    seed: int
    trials: tuple[Trial, ...]
    best: Trial | None
    recipe: Mapping[str, Any]
    epsilons: Mapping[str, Epsilon]
    stopped: str = ""

    def to_json(self) -> dict[str, Any]:
        """Return everything as JSON values."""
        return {
            "metric": self.metric,
            "direction": self.direction,
            "seed": self.seed,
            "trials": [asdict(trial) for trial in self.trials],
            "best": asdict(self.best) if self.best else None,
            "recipe": dict(self.recipe),
            "epsilon": {ledger: epsilon.to_json() for ledger, epsilon in self.epsilons.items()},
            "stopped": self.stopped,
        }


class RunningTrial:
    """A running trial, for its backend. The data stored here survives a restart."""

    def __init__(self, trial: optuna.Trial, recipe: Recipe, metric: str, pruner: str) -> None:
        self._trial = trial
        self._metric = metric
        self._pruner_name = pruner
        self._reported = dict(trial.storage.get_trial(trial._trial_id).intermediate_values)  # pyright: ignore[reportPrivateUsage]: Optuna's own way to it
        self.n = trial.number + 1
        self.recipe = recipe
        self.script_arguments = script_arguments(trial.params)
        self.final_version = recipe.rounds  # a backend corrects it if the code has its own number of rounds

    def report(self, version: int, metrics: Mapping[str, float]) -> None:
        """Report the metrics of a version, and raise Pruned if the trial should end. Repeated reports are ignored."""
        if version in self._reported or not math.isfinite(metrics.get(self._metric, math.nan)):
            return
        self._reported[version] = metrics[self._metric]
        self._trial.report(metrics[self._metric], version)
        if self._trial.should_prune():
            raise Pruned(f"behind the others at version {version} ({self._pruner_name})")

    @property
    def spent(self) -> Spent:
        """The privacy cost of this trial so far, including before a restart."""
        return read_spent(self._trial.user_attrs)

    def spend(self, spent: Spent) -> None:
        """Store the total privacy cost of this trial so far."""
        self.set_attribute("spent", spent_to_json(spent))

    def set_attribute(self, name: str, value: Any) -> None:
        """Store a JSON value with the trial."""
        self._trial.set_user_attr(name, value)

    def get_attribute(self, name: str) -> Any:
        """Return the value that is stored under this name, or None."""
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
    has_default_strategy: bool = False,
    on_start: Callable[[int, Mapping[str, Value]], None] | None = None,
    on_trial: Callable[[Trial], None] | None = None,
) -> Search:
    """Try values from the space in the base recipe until there are `trials` trials, including those of earlier calls.

    Args:
        base: The values of the recipe that each trial changes.
        space: The settings to vary.
        backend: Runs the trials.
        folder: Where the search is stored. A search that it already holds is resumed.
        metric: For example "accuracy", "loss", "auc:max" or "ece:min". Without a suffix, the recipe or the name decides
            the direction.
        trials: The number of trials. 0 means one for each combination of choices, or 20 if the space has a range. A
            space of at most `trials` combinations is tried completely, each of them once.
        seed: The seed of the order of a grid, and of the sampler.
        pruner: The rule that ends unpromising trials early.
        budget: The epsilon that all trials together may spend; 0 for no limit. A trial that could exceed it is not
            started, and the search stops.
        has_default_strategy: Whether neither the recipe, the space nor the code names one.
        on_start: Called with the number and the values of each trial before it runs.
        on_trial: Called with each finished trial.

    Raises:
        OperatorError: If the folder has another search, or another process is running this one.
    """
    optuna = _import_optuna()
    metric_name = parse_metric(metric)[0]
    directions = parse_recipe(deepcopy(dict(base))).directions
    requested_direction = "minimize" if lower_is_better(metric, directions) else "maximize"

    # A grid that fits into the number of trials is tried in random order. Otherwise, the sampler chooses the values.
    points = grid(space)  # every combination, or none if the space has a range
    max_trials = trials or len(points) or DEFAULT_TRIALS
    if len(points) > max_trials:
        points = []
    elif points:
        max_trials = len(points)
    random.Random(seed).shuffle(points)

    with _lock_search(folder), _open_storage(folder / FILE) as storage:
        study = optuna.create_study(
            storage=storage,
            study_name="murmur",
            load_if_exists=True,
            direction=requested_direction,
            pruner=_make_pruner(pruner),
        )
        dimensions = {name: repr(dimension) for name, dimension in space.items()}
        definition = {"recipe": base, "space": dimensions, "metric": metric, "seed": seed, "pruner": pruner}
        if "search" not in study.user_attrs:
            study.set_user_attr("allows_auto", not any(name.startswith(_DECIDE_STRATEGY) for name in space))
        _check_same_search(study, folder, json.loads(json.dumps(definition)))
        if has_default_strategy and not study.user_attrs.get("allows_auto"):  # all trials need the same one
            base = with_changes(base, {"strategy.name": "fedavg"})

        direction = "minimize" if study.direction.name == "MINIMIZE" else "maximize"  # a stored search keeps its own
        if direction != requested_direction:
            log.warning(
                f"the search in {folder} continues to {direction} {metric_name}; to {requested_direction} it, give "
                "another --dir"
            )
        for point in points:
            study.enqueue_trial(point, skip_if_exists=True)

        stop_reason = ""
        while not stop_reason:
            trial = _next_trial(study, seed, max_trials)
            if trial is None:
                break
            params = {name: dimension.suggest(trial, name) for name, dimension in space.items()}
            if on_start:
                on_start(trial.number + 1, params)
            stop_reason = _run_trial(study, trial, with_changes(base, params), backend, metric_name, pruner, budget)
            if on_trial and not stop_reason:
                on_trial(_summarize_trial(study.get_trials(deepcopy=False)[trial.number]))
        return _summarize_search(study, base, metric_name, direction, seed, stop_reason)


# Trials


def _next_trial(study: optuna.Study, seed: int, max_trials: int) -> optuna.Trial | None:
    """Seed the sampler, and return the trial that a killed process left, or a new one; None if there are enough."""
    optuna = _import_optuna()
    states = optuna.trial.TrialState
    trials = study.get_trials(deepcopy=False)
    interrupted = next((trial for trial in trials if trial.state == states.RUNNING), None)
    number = interrupted.number if interrupted else sum(trial.state != states.WAITING for trial in trials)

    # The seed depends on the trial's number, so that a resumed search continues with the same values.
    sampler_seed = int(np.random.SeedSequence([seed, number]).generate_state(1)[0])
    study.sampler = optuna.samplers.TPESampler(seed=sampler_seed)

    if interrupted:
        return optuna.trial.Trial(study, interrupted._trial_id)  # pyright: ignore[reportPrivateUsage]: there is no other way
    return study.ask() if number < max_trials else None


def _run_trial(
    study: optuna.Study,
    trial: optuna.Trial,
    values: Mapping[str, Any],
    backend: Backend,
    metric: str,
    pruner: str,
    budget: float,
) -> str:
    """Run a trial with the recipe `values`, and tell the study whether it completed, was pruned or failed.

    Returns:
        "", or the reason to stop the search if the trial could exceed the privacy `budget`. It is then not run.
    """
    states = _import_optuna().trial.TrialState
    began = monotonic()
    state = states.PRUNED
    value = None
    reason = ""
    try:
        recipe = parse_recipe(deepcopy(dict(values)), where=f"trial {trial.number + 1}")
        if stop_reason := _why_over_budget(study, recipe, backend, budget):
            return stop_reason

        running_trial = RunningTrial(trial, recipe, metric, pruner)
        final_metrics = backend.run(running_trial)
        value = final_metrics.get(metric)
        if value is None:
            names = ", ".join(sorted(final_metrics)) or "none"
            raise OperatorError(f"the run has no metric {metric!r} (it has: {names}): name it in the recipe's metrics")
        if not math.isfinite(value):
            raise OperatorError(f"{metric} is not finite")
        state = states.COMPLETE
        running_trial.set_attribute("version", running_trial.final_version)  # the version that `value` belongs to
    except Pruned as pruned:
        reason = str(pruned)
    except Unavailable, NotAuthenticated, NotAllowed:
        raise  # not the trial's fault: it resumes when the coordinator is back
    except MurmurError as error:
        # Reported as pruned, because the sampler ignores failed trials and would try similar values again.
        reason = f"{_FAILED}{error.detail_with_notes}"
        value = None

    trial.set_user_attr("reason", reason)
    trial.set_user_attr("seconds", trial.user_attrs.get("seconds", 0.0) + monotonic() - began)
    study.tell(trial, value if state == states.COMPLETE else None, state=state)
    return ""


def _why_over_budget(study: optuna.Study, recipe: Recipe, backend: Backend, budget: float) -> str:
    """Return a reason to stop if a whole run of this recipe could take any ledger over the budget, otherwise "".

    A ledger lists privacy events: one ledger for client-level privacy, or one per client for its examples. Only the
    ledgers that this run would add to are checked. A budget of 0 means no limit.
    """
    if not budget:
        return ""

    spent_by_trial = [read_spent(trial.user_attrs) for trial in study.get_trials(deepcopy=False)]
    cost = backend.cost(recipe)
    spent_afterwards = combine_ledgers(*spent_by_trial, cost)
    charged_ledgers = {ledger: events for ledger, events in spent_afterwards.items() if ledger in cost}
    worst = max(epsilons(recipe, charged_ledgers).values(), key=lambda epsilon: epsilon.value, default=None)
    if worst is None or worst.value <= budget:
        return ""
    return (
        f"the privacy budget: one more trial could bring epsilon to {worst.value:.3g} at delta {worst.delta:g}, "
        f"{worst.unit}-level, and {budget:g} is allowed for all"
    )


# Study


def _summarize_trial(frozen: optuna.trial.FrozenTrial) -> Trial:
    """Convert Optuna's record of a finished trial. Failed trials are stored as pruned, with a prefix in the reason."""
    attributes = frozen.user_attrs
    reason: str = attributes.get("reason", "")
    last_reported = max(frozen.intermediate_values, default=0)

    if frozen.state.name == "COMPLETE":
        state = "complete"
        value = frozen.value
    elif reason.startswith(_FAILED):
        state = "failed"
        value = None
    else:
        state = "pruned"
        value = frozen.intermediate_values.get(last_reported)

    return Trial(
        n=frozen.number + 1,
        state=state,
        params=dict(frozen.params),
        value=value,
        version=attributes.get("version", last_reported),
        seconds=attributes.get("seconds", 0.0),
        reason=reason.removeprefix(_FAILED),
        run=attributes.get("run", ""),  # its id on a coordinator, if the backend stored one
        sites=tuple(attributes.get("sites", ())),
    )


def _summarize_search(
    study: optuna.Study, base: Mapping[str, Any], metric: str, direction: Direction, seed: int, stop_reason: str
) -> Search:
    """Return the study's finished trials, the best of them, and the privacy cost of all, even of unfinished ones."""
    all_trials = study.get_trials(deepcopy=False)
    finished = tuple(_summarize_trial(trial) for trial in all_trials if trial.state.is_finished())
    complete = [trial for trial in finished if trial.state == "complete"]
    sign = 1 if direction == "maximize" else -1
    best = max(complete, key=lambda trial: sign * (trial.value or 0.0), default=None)  # the first of equal ones

    spent = combine_ledgers(*(read_spent(trial.user_attrs) for trial in all_trials))
    return Search(
        metric=metric,
        direction=direction,
        seed=seed,
        trials=finished,
        best=best,
        recipe=with_changes(base, best.params if best else {}),
        epsilons=epsilons(parse_recipe(deepcopy(dict(base))), spent),
        stopped=stop_reason,
    )


def _make_pruner(name: Pruner) -> optuna.pruners.BasePruner:
    """Return Optuna's pruner of this name.

    Source: Li et al. 2020, "A System for Massively Parallel Hyperparameter Tuning" (ASHA), for "halving".
    """
    pruners = _import_optuna().pruners
    if name == "median":
        return pruners.MedianPruner(n_startup_trials=4, n_warmup_steps=2)
    if name == "halving":
        return pruners.SuccessiveHalvingPruner(min_resource=1, reduction_factor=2)
    if name == "none":
        return pruners.NopPruner()
    raise OperatorError(f"pruner {name!r}: median, halving or none")


@contextmanager
def _open_storage(path: Path) -> Generator[optuna.storages.RDBStorage]:
    """Open a SQLite file that survives a killed process. A power loss may cost the last trial."""
    from sqlalchemy import event

    def on_connect(connection: Any, _: object) -> None:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA synchronous = NORMAL")  # otherwise, each stored value waits for the disk

    storage = _import_optuna().storages.RDBStorage(f"sqlite:///{path.resolve()}")
    event.listen(storage.engine, "connect", on_connect)
    storage.engine.dispose()  # reopen connections that lack these settings
    try:
        yield storage
    finally:
        storage.remove_session()
        storage.engine.dispose()


def _check_same_search(study: optuna.Study, folder: Path, definition: dict[str, Any]) -> None:
    """Store the definition of a new search, or raise OperatorError if the stored one differs."""
    stored = study.user_attrs.get("search")
    if stored is None:
        study.set_user_attr("search", definition)
    elif stored != definition:
        differences = ", ".join(sorted(key for key in definition if stored.get(key) != definition[key]))
        raise OperatorError(
            f"{folder} holds a search with another {differences}: give another --dir, or remove the folder"
        )


@contextmanager
def _lock_search(folder: Path) -> Generator[None]:
    """Create and lock the search's folder, or raise OperatorError if another process has locked it."""
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as file:
        if not try_lock(file.fileno(), strict=True):
            raise OperatorError(f"another process is running the search in {folder}")
        yield


def _import_optuna() -> Any:
    try:
        import optuna
    except ImportError:
        raise OperatorError("a search needs Optuna: pip install optuna") from None
    optuna.logging.set_verbosity(optuna.logging.WARNING)
    return optuna
