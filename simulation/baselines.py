"""Trains the models that a federated one is compared with. Each is a simulation with a single client."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple, cast

import torch
from torch.utils.data import ConcatDataset, TensorDataset

from murmur.aggregation.algorithm.base import Algorithm, overrides
from murmur.clients.engine.data.sources import Sets, Stream, classes, read, rows_of
from murmur.clients.engine.model.tensor_roles import local_of
from murmur.clients.engine.predictions import predict
from murmur.clients.engine.randomness import seeded
from murmur.clients.engine.session import Session
from murmur.clients.engine.training.custom_loop import trains_by_itself
from murmur.clients.job import Job
from murmur.clients.local_state import LocalState
from murmur.clients.task import Task, member, optional, task_imports
from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.comparison import ALONE, POOLED, Matrix, by_name
from murmur.protocol.evaluation.pooling import measure
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.recipe import Recipe, parse_recipe

from .federation import Federation
from .rounds import Simulation


class Weights(NamedTuple):
    """A model's file, and a client's file with the parts that stay at the site."""

    model: Path
    own: Path | None = None


def train_baselines(
    federation: Federation, recipe: Recipe, init: Path | None = None
) -> tuple[dict[str, dict[str, Predictions]], Matrix, list[str]]:
    """The arguments of `Baselines.of`, without the federated model's predictions. init: the run's first model."""
    tasks = {client: federation.task(client) for client in federation.ids}
    trained, tested = ([client for client, task in tasks.items() if _data(task, s)] for s in ("train", "test"))
    if not {*trained} & {*tested}:
        raise OperatorError("baselines need a client that has both training and test data")
    notes = [
        f"Clients without {split} data are left out of the means: {count}."
        for split, count in (("training", len(tasks) - len(trained)), ("test", len(tasks) - len(tested)))
        if count
    ]
    members = [tasks[c] for c in recipe.cohort.among(trained)]
    personal = any(map(local_of, tasks.values()))
    with TemporaryDirectory(prefix="murmur-") as folder:
        models = {c: train_alone(tasks[c], c, recipe, Path(folder, ALONE, c), init) for c in trained}
        predicted = {ALONE: dict[str, Predictions]()}
        matrix = Matrix({c: {} for c in trained})
        for at in tested:
            chosen = [c for c in trained if c == at or not personal]
            for c, one in zip(chosen, predictions(tasks[at], recipe, [models[c] for c in chosen]), strict=True):
                matrix[c][at] = {name: estimate.value for name, estimate in by_name(measure(one).metrics).items()}
                predicted[ALONE] |= {at: one} if c == at else {}
        if personal:
            notes.append("There is no pooled model and no cross-site matrix: parts of the model stay at each client.")
        elif trains_by_itself(members[0]) or any(isinstance(_data(task, "train"), Stream | Sets) for task in members):
            notes.append("There is no pooled model: custom loops, streams and mixed data sets can't be joined.")
        else:
            pooled = train_pooled(members, recipe, Path(folder, POOLED), init)
            predicted[POOLED] = {at: predictions(tasks[at], recipe, [pooled])[0] for at in tested}
    return predicted, matrix, notes


def train_alone(
    task: Task, client: str, recipe: Recipe, folder: Path, init: Path | None = None, own: Path | None = None
) -> Weights:
    """Train with the recipe's rounds and settings, but without other clients, a strategy, masks or noise.

    folder: a new one, for the result. init, own: the weights to start from; by default, the task's for the seed.
    """
    if not _data(task, "train"):
        raise OperatorError(f"{client} has no training data, so it can't train alone: evaluate the model instead")
    stopping = ("metrics", "directions", "stop") if recipe.stop.patience else ()
    values = {"metrics": ()} | recipe.model_dump(include={"name", "task", "rounds", "seed", "train", *stopping})
    alone = {"secure": {"on": False}, "cohort": {"min": 1}, "strategy": {"weighting": "uniform"}}
    settings = parse_recipe(values | alone | {"train": recipe.train.model_dump() | {"wire": "fp32"}})
    folder.mkdir(parents=True)
    state = LocalState(folder / "clients")
    if own is not None:
        state.adopt(client, 0, shutil.copyfile(own, folder / "own"))
    simulation = Simulation(
        Federation({client: task}), settings, folder, "sequential", workers=0, ray="", keep=False, ideal=True, init=init
    )
    with closing(simulation.trainer):
        while len(simulation.done) < settings.rounds and not simulation.why_stop():
            simulation.done.append(simulation.round(len(simulation.done) + 1))
    return Weights(simulation.version, state.before(client, len(simulation.done) + 1))


def train_pooled(tasks: Sequence[Task], recipe: Recipe, folder: Path, init: Path | None = None) -> Weights:
    """`train_alone` on the data of all these tasks. With train.steps, it takes those of a whole cohort."""
    train = recipe.train.model_copy(update={"steps": recipe.train.steps * len(tasks[: recipe.cohort.size or None])})
    with task_imports(tasks[0]):
        return train_alone(cast(Task, _Pooled(tasks)), POOLED, recipe.model_copy(update={"train": train}), folder, init)


def predict_at_clients(
    federation: Federation, recipe: Recipe, model: Path, state: LocalState | None = None
) -> dict[str, Predictions]:
    """A federated model's predictions at the clients that have test data. state: their parts of the model."""
    refuse_personal_weights(federation.algorithm)
    tested = [client for client in federation.ids if _data(federation.task(client), "test")]
    if not tested:
        raise OperatorError("baselines are measured on the clients' test data, and none has any")
    weights = {client: Weights(model, state and state.before(client, recipe.rounds + 1)) for client in tested}
    return {client: predictions(federation.task(client), recipe, [weights[client]])[0] for client in tested}


def predictions(task: Task, recipe: Recipe, models: Sequence[Weights]) -> list[Predictions]:
    """The predictions of each model for the task's test data."""
    if optional(task, "work") or not optional(task, "model"):
        raise OperatorError("comparing models needs a task with model() and data(split), which a Flower app is not")
    session = Session()
    results = list[Predictions]()
    with task_imports(task):
        for model, own in models:
            job = Job(id="compare", kind="evaluate", model=model, update=model.with_name("unused"), own=own, client="",
                      train=recipe.train, mu=0.0, metrics=(), seed=recipe.seed, round=1)  # fmt: skip
            with seeded(0, session.ranks.device):  # the same test examples for every model
                session.load(task, job)
            with seeded(0, session.ranks.device):
                results.append(predict(session, job))
    return results


def refuse_personal_weights(algorithm: Algorithm | None) -> None:
    """Raise OperatorError if sites predict with other weights than those of the run's versions."""
    if algorithm is not None and overrides(algorithm, "use"):
        raise OperatorError(
            f"{type(algorithm).__name__} gives each site other weights than the run's model, so that model can't be "
            "compared: use the run's own metrics"
        )


def _data(task: Task, split: str) -> Any:
    with task_imports(task), seeded(0, torch.device("cpu")):
        return read(task, split) if optional(task, "data") else None


class _Pooled:
    """The first task with the training and validation data of all."""

    train = evaluate = None  # they would not see the other tasks' data

    def __init__(self, tasks: Sequence[Task]) -> None:
        self._tasks = tasks

    def __getattr__(self, name: str) -> Any:
        if not hasattr(self._tasks[0], name):
            raise AttributeError(name)
        return member(self._tasks[0], name)

    def data(self, split: str) -> Any:
        parts = [] if split == "test" else [one for task in self._tasks if (one := _data(task, split))]
        readers = [reader for one in parts if (reader := rows_of(one))]
        if parts and len(readers) == len(parts):  # tensors are read much faster
            columns = [*zip(*(of(torch.arange(len(one))) for of, one in zip(readers, parts, strict=True)), strict=True)]
            if all(len({tensor.shape[1:] for tensor in column}) == 1 for column in columns):
                return TensorDataset(*map(torch.cat, columns))
        return ConcatDataset[Any](parts) if parts else None

    def labels(self, split: str) -> torch.Tensor:
        return torch.cat([classes(task, split, one) for task in self._tasks if (one := _data(task, split))])
