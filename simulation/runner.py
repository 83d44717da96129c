"""Carries out a simulation's plan: sets it up, runs its rounds, and compares it with its baselines."""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from murmur.engine.task.kind import is_script
from murmur.engine.task.local_state import IndexedLocalState
from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.comparison import FEDERATED, Baselines
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.metrics import MAJORITY, default_metric, lower_is_better
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.provenance import Provenance
from murmur.protocol.tensors import read_layout

from .backends.base import Backend
from .baselines import predict_at_clients, refuse_personal_weights, train_baselines
from .central_test import CentralTestRunner
from .history import History, Round
from .plan import Plan
from .progress_display import display_progress
from .resolve_recipe import describe_optimizer, report_provenance
from .round_loop import RoundLoop, keeping_history_on_error
from .rounds import Simulation
from .script_baselines import ScriptBaselines
from .worlds.settings import World

if TYPE_CHECKING:  # importing SQLAlchemy takes half a second
    from murmur.coordinator.store.simulations import SimulationState

    from .run_store import RunStore

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True, slots=True)
class RunOptions:
    """The arguments of `simulate` that say how a plan runs, and what is reported."""

    backend: Backend
    workers: int
    ray: str
    world: World | None
    keeps_versions: bool
    baselines: bool
    by_client: bool
    on_round: Callable[[Round], None] | None
    progress: bool


class Runner:
    """Runs one plan once. With a `store`, it stores every round."""

    def __init__(self, plan: Plan, options: RunOptions, store: RunStore | None = None) -> None:
        self._plan = plan
        self._options = options
        self._store = store
        self._final_predictions: dict[str, Predictions] = {}  # by client; only for baselines
        self._by_own_metrics: ScriptBaselines | None = None

    def run(self, workdir: Path, stored_run: SimulationState | None = None) -> History:
        """Run all rounds in `workdir`, or those that a `stored_run` lacks."""
        plan = self._plan
        options = self._options
        optimizer = describe_optimizer(plan.recipe, plan.participants)
        loop = self._set_up(workdir, stored_run)

        with display_progress(plan.recipe, on=options.progress) as display:
            callbacks = [display.show_round, options.on_round] if options.on_round else [display.show_round]
            history = loop.run(callbacks, by_client=options.by_client)
            history.optimizer = optimizer
            history.provenance = stored_run.provenance if stored_run else plan.provenance
            display.show_end(history)

        if MAJORITY in plan.recipe.metrics or "dice" in plan.recipe.metrics:
            _warn_of_majority(history)
        if plan.recipe.method.repeats_data:
            _warn_of_overfitting(history)
        if options.baselines and not self._by_own_metrics:
            local_parts = IndexedLocalState(workdir / "clients")
            self._final_predictions = predict_at_clients(plan.participants, plan.recipe, history.model, local_parts)
        return history

    def with_baselines(self, history: History) -> History:
        """If baselines are wanted, train them for as many rounds as the run had, and add them to its history."""
        if not self._options.baselines:
            return history

        with keeping_history_on_error(lambda: history):
            recipe = history.recipe.with_whole_epochs(history.training_rounds[-1])
            first_model = self._plan.first_model
            if self._by_own_metrics:
                history.baseline_values = self._by_own_metrics.compare(recipe, history.final, first_model)
            else:
                predictions, matrix, notes = train_baselines(
                    self._plan.participants, recipe, first_model, progress=self._options.progress
                )
                history.baselines = Baselines.of(predictions | {FEDERATED: self._final_predictions}, matrix, notes)
                history.baseline_values = history.baselines.main_values() if history.baselines.common_metrics else None
        if self._store and history.baseline_values:
            self._store.add_baselines(history.baseline_values)
        return history

    def _try_baselines(self, first_version: Path) -> None:
        """Refuse unsuitable tasks before the first round. Without predictions, a script's own metrics are compared."""
        clients = self._plan.participants
        try:
            predict_at_clients(clients, self._plan.recipe, first_version)
        except OperatorError:
            if clients.shared_start is None:  # they are not the shares of one script
                raise
            refuse_personal_weights(clients.algorithm)
            tasks = {client: clients.task(client) for client in clients.ids}
            self._by_own_metrics = ScriptBaselines({name: task for name, task in tasks.items() if is_script(task)})

    def _set_up(self, workdir: Path, stored_run: SimulationState | None) -> RoundLoop:
        plan = self._plan
        options = self._options
        masking = stored_run.description["secure"] if stored_run else plan.masking
        simulation = Simulation(
            plan.participants,
            plan.recipe,
            workdir,
            options.backend,
            workers=options.workers,
            ray=options.ray,
            keep_versions=options.keeps_versions,
            ideal=masking == "ideal",
            world=options.world,
            init=plan.first_model,
        )
        first_version = simulation.version
        if not stored_run:
            _report_traffic(plan.recipe, first_version, prints=options.progress)
        if options.baselines:
            self._try_baselines(first_version)

        tester = CentralTestRunner(plan.test, plan.held_out, plan.recipe, first_version) if plan.test else None
        if tester:
            simulation.start = tester.test(first_version)

        clients = len(plan.participants)
        if self._store and stored_run:
            simulation.resume(self._store.restore(stored_run))
        elif self._store:
            self._store.begin(first_version, clients=clients, backend=simulation.trainer.name, secure=masking)
        return RoundLoop(simulation, plan.recipe, clients, self._store, tester)


def _report_traffic(recipe: Recipe, first_version: Path, *, prints: bool) -> None:
    if recipe.method.repeats_data:
        from murmur.web.run.traffic import traffic_notes

        report_provenance(Provenance(notes=traffic_notes(recipe, read_layout(first_version))), prints=prints)


def _warn_of_majority(history: History) -> None:
    from murmur.web.run.attention import majority_warning  # other simulations start faster without the pages' texts

    if warning := majority_warning(history.final):
        log.warning(warning)


def _warn_of_overfitting(history: History) -> None:
    from murmur.web.run.attention import overfitting_warning

    recipe = history.recipe
    metric = recipe.selects_by or default_metric(history.final)
    if metric not in history.final:
        return
    values = {version: metrics[metric] for version, metrics in enumerate(history.versions) if metric in metrics}
    choose = min if lower_is_better(metric, recipe.directions) else max
    best = choose(values, key=values.__getitem__)
    if warning := overfitting_warning(recipe, metric, history.final[metric], values[best], f"version {best}"):
        log.warning(warning)
