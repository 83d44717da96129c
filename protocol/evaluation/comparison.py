"""A federated model compared with others on the same test data: trained alone, on pooled data, or fine-tuned."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from statistics import fmean
from typing import Self

import numpy as np
from pydantic import BaseModel

from ..errors import OperatorError
from ..metrics import lower_is_better
from .baseline_values import BaselineValues
from .pooling import measure
from .predictions import Predictions
from .results import Estimate, PeopleKnown, people_known_in

ALONE = "alone"
POOLED = "pooled"
FEDERATED = "federated"
TUNED = "fine-tuned"
PAIRS = ((FEDERATED, ALONE), (FEDERATED, POOLED), (TUNED, FEDERATED), (TUNED, ALONE))
MIN_PEOPLE_COMPARED = 10  # people behind a difference, for an AUC of each outcome: its interval is an approximation
Matrix = dict[str, dict[str, dict[str, float]]]


class Comparison(BaseModel):
    """Several models on the same test data.

    Attributes:
        people: The number of people in the test data who have a label.
        people_known: Where it is not "all", examples count as people. None in results of earlier releases.
        metrics: Estimates by model and metric, the main metric first.
        differences: Paired differences by two models, as in "federated - alone", and metric. Those with fewer than ten
            people behind them are left out.
    """

    people: int
    people_known: PeopleKnown | None = None
    metrics: dict[str, dict[str, Estimate]]
    differences: dict[str, dict[str, Estimate]]

    @classmethod
    def of(cls, models: Mapping[str, Predictions], **more: object) -> Self:
        """Compare the predictions of several models for the same examples.

        Args:
            models: The predictions by model, as in "federated" or "alone". The federated model must be among them.
            more: The fields of a subclass.

        Raises:
            OperatorError: No example has a label.
        """
        federated = models[FEDERATED]
        if not federated.labelled_people:
            raise OperatorError("no test example has a label, so the models can't be compared")
        metrics = {name: _main_first(measure(model).metrics, federated) for name, model in models.items()}

        differences: dict[str, dict[str, Estimate]] = {}
        for first, second in PAIRS:
            if first in models and second in models:
                scores = measure(models[first], models[second], limit=MIN_PEOPLE_COMPARED)
                differences[f"{first} - {second}"] = _main_first(scores.differences, federated)

        test_data = {"people": federated.labelled_people, "people_known": federated.people_known}
        return cls.model_validate(test_data | {"metrics": metrics, "differences": differences} | more)

    @property
    def gain(self) -> dict[str, Estimate]:
        """The federated model's metrics minus those of the model trained alone."""
        return self.differences.get(f"{FEDERATED} - {ALONE}", {})


class SiteComparison(Comparison):
    """The result of `murmur client compare`.

    Attributes:
        model: The federated model as the site named it; `sha256` is the hash of its file.
        rounds: The rounds of the training alone; `fine_tune` are those of the fine-tuning.
        other_start: Whether the run began from other weights than the training alone.
    """

    task: str
    model: str
    sha256: str
    created_at: datetime
    rounds: int
    fine_tune: int
    other_start: bool

    @property
    def verdict(self) -> str:
        """What the main metric shows about the federated model: "better", "worse", "unclear" or "too few"."""
        return next((difference.verdict for difference in self.gain.values()), "too few")


class Baselines(BaseModel):
    """A simulation's final model compared with training alone and on pooled data.

    Attributes:
        clients: The comparison at each client that has test data with labels.
        overall: The comparison on the test data of all clients that have a model of their own. Each of these models
            predicts for its own client.
        matrix: The metrics of each client's own model at every client: `matrix[trained_at][tested_at]["accuracy"]`.
        notes: What was left out, and why.
    """

    clients: dict[str, Comparison]
    overall: Comparison
    matrix: Matrix
    notes: list[str]

    @staticmethod
    def of(models: Mapping[str, Mapping[str, Predictions]], matrix: Matrix, notes: Sequence[str]) -> Baselines:
        """Compare the models at each client, and on the clients' test data together.

        Args:
            models: The predictions by model and client. The federated model has them for every client.
            matrix: The field `matrix`.
            notes: The field `notes`.
        """
        labelled = [client for client, predictions in models[FEDERATED].items() if predictions.labelled_people]
        if unlabelled := len(models[FEDERATED]) - len(labelled):
            notes = [*notes, f"Clients without labels in their test data are left out of the means: {unlabelled}."]

        clients: dict[str, Comparison] = {}
        for client in labelled:
            at_client = {name: by_client[client] for name, by_client in models.items() if client in by_client}
            clients[client] = Comparison.of(at_client)

        joined: dict[str, Predictions] = {}
        for name, by_client in models.items():
            joined[name] = _join_clients([by_client[client] for client in models[ALONE]])
        return Baselines(clients=clients, overall=Comparison.of(joined), matrix=matrix, notes=[*notes])

    @property
    def common_metrics(self) -> list[str]:
        """The metrics that every model has at every client, the main one first. An AUC needs all classes."""
        metric_sets = [metrics for comparison in self.clients.values() for metrics in comparison.metrics.values()]
        return [name for name in metric_sets[0] if all(name in metrics for metrics in metric_sets)]

    def mean(self, model: str, metric: str, *, worst: float = 1.0) -> float:
        """Return a metric's mean over the clients that have a model of their own.

        Args:
            model: The model, as in "federated" or "alone".
            metric: One of `common_metrics`.
            worst: The share of these clients to include, the worst first. 0.1 gives the mean of the worst tenth.

        Raises:
            OperatorError: Not every client has the metric.
        """
        if metric not in self.common_metrics:
            raise OperatorError(f"not every client has the metric {metric!r}: use {', '.join(self.common_metrics)}")

        comparisons = [comparison for comparison in self.clients.values() if ALONE in comparison.metrics]
        values = [comparison.metrics[model][metric].value for comparison in comparisons]
        worst_first = sorted(values, reverse=lower_is_better(metric))
        count = math.ceil(round(worst * len(values), 9))  # rounded, so that a floating-point error adds no client
        return fmean(worst_first[:count])

    def main_values(self) -> BaselineValues:
        """Return each model's accuracy, or else its main metric, as the mean over the clients weighted by people."""
        metrics = self.common_metrics
        metric = "accuracy" if "accuracy" in metrics else metrics[0]

        by_site: dict[str, float] = {}
        for trained_at, tested in self.matrix.items():
            if all(metric in tested.get(client, ()) for client in self.clients):
                by_site[trained_at] = self._mean_by_people({client: tested[client][metric] for client in self.clients})

        by_model: dict[str, float] = {}
        for model in self.overall.metrics:
            with_model = {client: at_client for client, at_client in self.clients.items() if model in at_client.metrics}
            values = {client: at_client.metrics[model][metric].value for client, at_client in with_model.items()}
            by_model[model] = self._mean_by_people(values)

        return BaselineValues(
            metric=metric,
            people=self.overall.people,
            by_site=by_site,
            alone=by_model[ALONE],
            federated=by_model[FEDERATED],
            pooled=by_model.get(POOLED),
        )

    def _mean_by_people(self, by_client: Mapping[str, float]) -> float:
        people = {client: self.clients[client].people for client in by_client}
        return sum(by_client[client] * count for client, count in people.items()) / sum(people.values())


def by_name(estimates: Iterable[Estimate]) -> dict[str, Estimate]:
    """Return the estimates that are about a whole model and not one class, by the name of their metric."""
    return {estimate.name: estimate for estimate in estimates if estimate.of is None}


def _main_first(estimates: Iterable[Estimate], model: Predictions) -> dict[str, Estimate]:
    """Return the estimates by name. With many classes, accuracy leads, because even a weak model's AUC is near 1."""
    named = by_name(estimates)
    if model.kind == "classes" and model.width > 2 and "accuracy" in named:
        return {"accuracy": named["accuracy"]} | named
    return named


def _join_clients(clients: Sequence[Predictions]) -> Predictions:
    """Join the predictions of several clients, and renumber the people so that no two clients share one."""
    people = [predictions.people * len(clients) + index for index, predictions in enumerate(clients)]
    joined = Predictions.joined(clients, np.concatenate(people))
    return replace(joined, people_known=people_known_in([predictions.people_known for predictions in clients]))
