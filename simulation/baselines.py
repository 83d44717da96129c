"""Trains the models that a federated one is compared with. Each is a simulation with a single client."""

import shutil
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple, cast

import torch
from torch.utils.data import ConcatDataset, TensorDataset

from murmur.aggregation.algorithm.base import Algorithm, overrides
from murmur.engine.compute.devices import default_device
from murmur.engine.compute.randomness import seeded, seeded_for_data
from murmur.engine.compute.undo import untraced
from murmur.engine.data.loaders import LoaderRows, loader_settings
from murmur.engine.data.sampling_weights import read_sampling_weights
from murmur.engine.data.sources import Sets, Stream, classes, read, row_reader
from murmur.engine.inspect.extra_calls import StateBeforeReading
from murmur.engine.loaded_task import LoadedTask
from murmur.engine.model.initial_weights import shared_values_in
from murmur.engine.model.tensor_roles import local_of
from murmur.engine.session import Session
from murmur.engine.shared.tasks import values_of
from murmur.engine.task.check_result import Report
from murmur.engine.task.job import Job
from murmur.engine.task.kind import TaskKind, input_kind_of, is_script, kind_of
from murmur.engine.task.local_state import LocalState
from murmur.engine.task.task import Task, member, optional, task_imports
from murmur.engine.task_share import Share
from murmur.engine.training.predictions import predict
from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.comparison import ALONE, POOLED, Matrix, by_name
from murmur.protocol.evaluation.pooling import measure
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.inputs import Feature

from .federation import Federation
from .progress_display import with_progress
from .rounds import Simulation

NOT_POOLED = (
    "There is no pooled model: custom loops, streams, mixed data sets and a script's separate files can't be joined."
)


class Weights(NamedTuple):
    """A model's file, and a client's file with the parts that stay at the site."""

    model: Path
    own: Path | None = None


class _Tests:
    """Measures models on the test data of a federation's clients.

    All shares of a script have the same test data. That is measured once and divided at random, so that no example
    counts twice in an interval.
    """

    def __init__(self, federation: Federation, recipe: Recipe) -> None:
        self._federation = federation
        self._recipe = recipe
        self._on_common_data: dict[Weights, Predictions] = {}

    def at(self, client: str, models: Sequence[Weights]) -> list[Predictions]:
        if not self._is_common:
            return self._predict(client, models)
        if missing := [model for model in models if model not in self._on_common_data]:
            self._on_common_data |= zip(missing, self._predict(client, missing), strict=True)

        share = Share(self._federation.ids.index(client), len(self._federation))
        whole = [self._on_common_data[model] for model in models]
        share.require_enough(len(whole[0].actual))
        return [predicted.only(share.has(len(predicted.actual))) for predicted in whole]

    @cached_property
    def _is_common(self) -> bool:
        with undisturbed(self._federation.task(self._federation.ids[0])) as task:
            return is_script(task) and task.share_of_test() is not None

    def _predict(self, client: str, models: Sequence[Weights]) -> list[Predictions]:
        with undisturbed(self._federation.task(client)) as task:
            return predictions(task, self._recipe, models, client, findings=self._federation.findings)


@contextmanager
def undisturbed(task: Task) -> Generator[Task]:
    """Provide the task itself, or a script's copy that leaves the run's process and its saved files alone."""
    if not is_script(task):
        yield task
        return
    with closing(task.for_baseline()) as script:
        yield script


def train_baselines(
    federation: Federation, recipe: Recipe, init: Path | None = None, *, progress: bool = False
) -> tuple[dict[str, dict[str, Predictions]], Matrix, list[str]]:
    """Train each client alone, and one model on the pooled data if that is possible, and test these models.

    Args:
        federation: The clients.
        recipe: The settings of the federated run.
        init: The run's first model; by default, the task's for the seed.
        progress: Whether to show bars in a terminal or notebook.

    Returns:
        The arguments of `Baselines.of`, without the federated model's predictions. These are the predictions by
        baseline (`ALONE`, `POOLED`) and testing client; the metrics by training client and testing client; and notes
        on what was left out.

    Raises:
        OperatorError: If no client has both training and test data.
    """
    tasks = {client: federation.task(client) for client in federation.ids}
    findings = federation.findings
    tests = _Tests(federation, recipe)
    training_clients = [client for client, task in tasks.items() if _has_data(client, task, "train")]
    testing_clients = [client for client, task in tasks.items() if _has_data(client, task, "test")]
    if not set(training_clients) & set(testing_clients):
        raise OperatorError("baselines need a client that has both training and test data")

    notes: list[str] = []
    for split, clients in (("training", training_clients), ("test", testing_clients)):
        if missing := len(tasks) - len(clients):
            notes.append(f"Clients without {split} data are left out of the means: {missing}.")

    # The pooled model uses only the clients that the recipe's cohort settings admit.
    pooled_tasks = {client: tasks[client] for client in recipe.cohort.among(training_clients)}
    has_local_parts = any(map(local_of, tasks.values()))  # tensors that never leave a site
    with TemporaryDirectory(prefix="murmur-") as folder:
        models = {
            client: train_alone(tasks[client], client, recipe, Path(folder, ALONE, client), init, findings=findings)
            for client in with_progress(training_clients, "training alone", on=progress)
        }

        # Test every client's model at every client. A model with local parts works only where it was trained.
        by_baseline = {ALONE: dict[str, Predictions]()}
        matrix = Matrix({client: {} for client in training_clients})
        for tester in with_progress(testing_clients, "testing their models", on=progress):
            owners = [client for client in training_clients if client == tester or not has_local_parts]
            owners_predictions = tests.at(tester, [models[owner] for owner in owners])
            for owner, predicted in zip(owners, owners_predictions, strict=True):
                estimates = by_name(measure(predicted).metrics)  # the metrics of these predictions
                matrix[owner][tester] = {name: estimate.value for name, estimate in estimates.items()}
                if owner == tester:
                    by_baseline[ALONE][tester] = predicted

        if has_local_parts:
            notes.append("There is no pooled model and no cross-site matrix: parts of the model stay at each client.")
        elif pooled := _train_together(federation, pooled_tasks, recipe, Path(folder, POOLED), init):
            by_baseline[POOLED] = {tester: tests.at(tester, [pooled])[0] for tester in testing_clients}
        else:
            notes.append(NOT_POOLED)
    return by_baseline, matrix, notes


def _train_together(
    federation: Federation, tasks: Mapping[str, Task], recipe: Recipe, folder: Path, init: Path | None
) -> Weights | None:
    """Train one model on the data of these clients; None if that can't be joined."""
    first = next(iter(tasks.values()))
    if not is_script(first):
        return train_pooled(tasks, recipe, folder, init, findings=federation.findings) if _can_pool(tasks) else None

    # A script that takes its test data from its share would train on that of the other clients.
    with closing(first.for_baseline()) as script:
        share = script.share_of_test()
    if share is None or share.sites != len(tasks):
        return None
    return train_alone(first.for_baseline(is_whole=True), POOLED, recipe, folder, init, findings=federation.findings)


def train_alone(
    task: Task,
    client: str,
    recipe: Recipe,
    folder: Path,
    init: Path | None = None,
    own: Path | None = None,
    *,
    findings: Report | None = None,
) -> Weights:
    """Train one client with the recipe's rounds and settings, but without other clients, a strategy, masks or noise.

    Args:
        task: The client's task.
        client: Its name.
        recipe: The settings of the federated run.
        folder: A folder for the result, which must not exist yet.
        init: The model to start from; by default, the task's for the seed.
        own: The client's local parts of the model to start from; by default, the task's.
        findings: Earlier results of the task's checks, which are not reported again.

    Returns:
        The file of the trained model, and that of the client's local parts if it has any.

    Raises:
        OperatorError: If the client has no training data.
    """
    folder.mkdir(parents=True)
    local_parts = LocalState(folder / "clients")
    if own is not None:
        local_parts.adopt(client, 0, shutil.copyfile(own, folder / "own"))  # as its state after round 0

    with trained_alone(task, client, recipe_for_one_client(recipe), folder, init, findings) as simulation:
        return Weights(simulation.version, local_parts.before(client, len(simulation.finished_rounds) + 1))


@contextmanager
def trained_alone(
    task: Task, client: str, recipe: Recipe, folder: Path, init: Path | None, findings: Report | None
) -> Generator[Simulation]:
    """Provide the simulation of a recipe for one client after its last round. See `train_alone`."""
    if not _has_data(client, task, "train"):
        raise OperatorError(f"{client} has no training data, so it can't train alone: evaluate the model instead")

    with undisturbed(task) as trained:
        federation = Federation({client: trained})
        values = shared_values_in(init) or values_of(trained)  # those of the federated run
        federation.share_values(values, is_private=False)
        federation.findings = findings or federation.findings
        simulation = Simulation(
            federation,
            recipe,
            folder,
            "sequential",
            workers=0,
            ray="",
            keep_versions=False,
            ideal=True,  # has no effect, because the recipe has no masks
            init=init,
        )
        rounds = simulation.finished_rounds
        with closing(simulation.trainer):
            while len(rounds) < recipe.rounds and not simulation.why_stop():
                rounds.append(simulation.run_round(len(rounds) + 1))
            yield simulation


def train_pooled(
    tasks: Mapping[str, Task], recipe: Recipe, folder: Path, init: Path | None = None, *, findings: Report | None = None
) -> Weights:
    """Call `train_alone` on the data of all these tasks. With train.steps, a round has the steps of a whole cohort."""
    cohort_size = min(recipe.cohort.size or len(tasks), len(tasks))
    train = recipe.train.model_copy(update={"steps": recipe.train.steps * cohort_size})
    pooled_recipe = recipe.model_copy(update={"train": train})
    with task_imports(next(iter(tasks.values()))):
        return train_alone(cast(Task, _Pooled(tasks)), POOLED, pooled_recipe, folder, init, findings=findings)


def predict_at_clients(
    federation: Federation, recipe: Recipe, model: Path, state: LocalState | None = None
) -> dict[str, Predictions]:
    """Return a federated model's predictions at each client that has test data.

    `state` has the clients' local parts of the model, if there are any.

    Raises:
        OperatorError: If no client has test data, or the run's algorithm gives each site its own weights.
    """
    input_kind_of(federation.task(federation.ids[0])).require(Feature.BASELINES)
    refuse_personal_weights(federation.algorithm)
    clients = [client for client in federation.ids if _has_data(client, federation.task(client), "test")]
    if not clients:
        raise OperatorError("baselines are measured on the clients' test data, and none has any")

    after_last_round = recipe.rounds + 1
    weights = {client: Weights(model, state.before(client, after_last_round) if state else None) for client in clients}
    tests = _Tests(federation, recipe)
    return {client: tests.at(client, [weights[client]])[0] for client in clients}


def predictions(
    task: Task, recipe: Recipe, models: Sequence[Weights], client: str = "", *, findings: Report | None = None
) -> list[Predictions]:
    """Return the predictions of each model for the task's test data. `client` determines the seed of its `data`.

    Raises:
        OperatorError: If the task has its own loop, or no `model`.
    """
    input_kind_of(task).require(Feature.BASELINES)
    if not kind_of(task).has_module:
        raise OperatorError("comparing models needs a task with model() and data(split)")

    session = Session(findings=findings)
    by_model = list[Predictions]()
    with task_imports(task):
        for model, own in models:
            job = Job(
                id="compare",
                kind="evaluate",
                model=model,
                update=model.with_name("unused"),
                own=own,  # the client's local parts of the model, if any
                client=client,
                train=recipe.train,
                mu=0.0,
                metrics=(),
                seed=recipe.seed,
                round=1,
            )
            with seeded(seed=0, device=session.ranks.device):  # the same test examples for every model
                session.load(task, job)
            with seeded(seed=0, device=session.ranks.device):
                by_model.append(predict(session, job))
    return by_model


def refuse_personal_weights(algorithm: Algorithm | None) -> None:
    """Raise OperatorError if sites predict with other weights than those of the run's versions."""
    if algorithm is not None and overrides(algorithm, "use"):
        raise OperatorError(
            f"{type(algorithm).__name__} gives each site other weights than the run's model, so that model can't be "
            "compared: use the run's own metrics"
        )


def recipe_for_one_client(recipe: Recipe) -> Recipe:
    """Return a recipe with only the rounds, seed, training and early stopping of this one, for a single client."""
    inherited = {"name", "task", "rounds", "seed", "train"}
    if recipe.stop.on:  # metrics are measured only if early stopping needs them
        inherited |= {"metrics", "directions", "stop"}
    replaced = {
        "secure": {"on": False},
        "cohort": {"min": 1},
        "strategy": {"weighting": "uniform"},
        "train": recipe.train.model_dump() | {"wire": "fp32"},
    }
    return parse_recipe({"metrics": ()} | recipe.model_dump(include=inherited) | replaced)


def _can_pool(tasks: Mapping[str, Task]) -> bool:
    """Return whether the tasks' training data can be joined: no custom loop, no streams, no mixed data sets."""
    for client, task in tasks.items():
        if kind_of(task) is TaskKind.CUSTOM_LOOP:
            return False
        with untraced(StateBeforeReading(task)):
            if isinstance(_read_split(client, task, "train"), Stream | Sets):
                return False
    return True


def _has_data(client: str, task: Task, split: str) -> bool:
    if is_script(task) and split == "train":
        return True
    if not optional(task, "data"):
        return False
    with undisturbed(task) as task, task_imports(task), untraced(StateBeforeReading(task)):
        return bool(LoadedTask(task, default_device(), client=client).data(split))


def _read_split(client: str, task: Task, split: str) -> Any:
    """Return the data set that a client has for a split in a run, or None if it has none."""
    with task_imports(task), seeded_for_data(client, split, default_device()):
        return read(task, split) if optional(task, "data") else None


class _Pooled:
    """The first task with the training and validation data of all."""

    train = evaluate = None  # they would not see the other tasks' data

    def __init__(self, tasks: Mapping[str, Task]) -> None:
        self._clients = list(tasks)
        self._tasks = list(tasks.values())

    def __getattr__(self, name: str) -> Any:
        if not hasattr(self._tasks[0], name):
            raise AttributeError(name)
        return member(self._tasks[0], name)

    def _datasets(self, split: str) -> list[Any]:
        return [_read_split(client, task, split) for client, task in zip(self._clients, self._tasks, strict=True)]

    def data(self, split: str) -> Any:
        """Return the joined data of all tasks, or None if there is none. There is never any test data."""
        if split == "test":
            return None
        datasets = [dataset for dataset in self._datasets(split) if dataset]
        if not datasets:
            return None
        joined = _join(datasets)
        if settings := loader_settings(datasets[0]):  # `sampling_weights` has the weights of all
            return LoaderRows(joined, range(len(joined)), replace(settings, weights=None, original=None)).as_loader()
        return joined

    def labels(self, split: str) -> torch.Tensor:
        """Return the class of each example of the joined data."""
        pairs = zip(self._tasks, self._datasets(split), strict=True)
        labels = [classes(task, split, dataset) for task, dataset in pairs if dataset]
        return torch.cat(labels)

    def sampling_weights(self, split: str) -> torch.Tensor | None:
        """Return the weight of each example of the joined data, or None. Each task is drawn from by its size."""
        datasets = self._datasets(split)
        weights_by_task = list(map(read_sampling_weights, self._tasks, datasets, strict=False))
        if all(weights is None for weights in weights_by_task):
            return None

        parts = [
            torch.ones(len(dataset)) if weights is None else weights / weights.mean()
            for weights, dataset in zip(weights_by_task, datasets, strict=True)
        ]
        return torch.cat(parts)


def _join(datasets: Sequence[Any]) -> Any:
    """Return one data set with the examples of all."""
    # If all data sets consist of tensors with rows of equal shapes, join the tensors, which are read much faster.
    readers = [read_rows for dataset in datasets if (read_rows := row_reader(dataset))]
    if len(readers) == len(datasets):
        tensors_by_task = [
            read_rows(torch.arange(len(dataset))) for read_rows, dataset in zip(readers, datasets, strict=True)
        ]
        columns = list(zip(*tensors_by_task, strict=True))  # for example, all inputs and all targets
        if all(_same_row_shape(column) for column in columns):
            return TensorDataset(*map(torch.cat, columns))
    return ConcatDataset[Any](datasets)


def _same_row_shape(tensors: Sequence[torch.Tensor]) -> bool:
    return len({tensor.shape[1:] for tensor in tensors}) == 1
