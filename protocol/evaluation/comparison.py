"""Compares a federated model with others on the same test data: trained alone, on pooled data, or fine-tuned."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from statistics import fmean
from typing import Self

import numpy as np
from pydantic import BaseModel

from ..errors import OperatorError
from ..metrics import lower_is_better
from .pooling import measure
from .predictions import Predictions
from .results import Estimate

ALONE = "alone"
POOLED = "pooled"
FEDERATED = "federated"
TUNED = "fine-tuned"
PAIRS = ((FEDERATED, ALONE), (FEDERATED, POOLED), (TUNED, FEDERATED), (TUNED, ALONE))
FEWEST = 10  # people behind a difference, for an AUC of each outcome: its interval is an approximation
Matrix = dict[str, dict[str, dict[str, float]]]


class Comparison(BaseModel):
    """Several models on the same test data.

    Attributes:
        people: The number of people in the test data.
        metrics: Estimates by model and metric, the main metric first.
        differences: Paired differences by two models, as in "federated - alone", and metric. Those with fewer than ten
            people behind them are left out.
    """

    people: int
    metrics: dict[str, dict[str, Estimate]]
    differences: dict[str, dict[str, Estimate]]

    @classmethod
    def of(cls, models: Mapping[str, Predictions], **more: object) -> Self:
        """The comparison of the predictions of these models. more: the fields of a subclass."""
        pairs = {f"{a} - {b}": (models[a], models[b]) for a, b in PAIRS if a in models and b in models}
        values = {
            "people": int(models[FEDERATED].people.max()) + 1,
            "metrics": {name: by_name(measure(one).metrics) for name, one in models.items()},
            "differences": {name: by_name(measure(*two, limit=FEWEST).differences) for name, two in pairs.items()},
        }
        return cls.model_validate(values | more)

    @property
    def gain(self) -> dict[str, Estimate]:
        """The federated model's metrics minus those of the model trained alone."""
        return self.differences.get(f"{FEDERATED} - {ALONE}", {})


class SiteComparison(Comparison):
    """The result of `murmur client compare`.

    Attributes:
        model: The federated model as the site named it; `sha256` is the hash of its file.
        rounds: Of the training alone; `fine_tune` are those of the fine-tuning.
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
        return next((one.verdict for one in self.gain.values()), "too few")


class Baselines(BaseModel):
    """A simulation's final model beside training alone and on pooled data.

    Attributes:
        clients: The comparison at each client that has test data.
        overall: On the test data of all clients that have a model of their own, each of which predicts for its client.
        matrix: The metrics of each client's own model at every client: `matrix[trained_at][tested_at]["accuracy"]`.
        notes: What was left out, and why.
    """

    clients: dict[str, Comparison]
    overall: Comparison
    matrix: Matrix
    notes: list[str]

    @staticmethod
    def of(models: Mapping[str, Mapping[str, Predictions]], matrix: Matrix, notes: Sequence[str]) -> Baselines:
        """The comparisons of predictions by model and client."""
        return Baselines(
            clients={c: Comparison.of({m: at[c] for m, at in models.items() if c in at}) for c in models[FEDERATED]},
            overall=Comparison.of({m: _together([at[c] for c in models[ALONE]]) for m, at in models.items()}),
            matrix=matrix,
            notes=[*notes],
        )

    @property
    def common_metrics(self) -> list[str]:
        """The metrics that every model has at every client, the main one first. An AUC needs all classes."""
        known = [own for one in self.clients.values() for own in one.metrics.values()]
        return [name for name in known[0] if all(name in own for own in known)]

    def mean(self, model: str, metric: str, *, worst: float = 1.0) -> float:
        """A metric's mean over the clients that have a model of their own. worst: only over this share, such as 0.1."""
        if metric not in self.common_metrics:
            raise OperatorError(f"not every client has the metric {metric!r}: use {', '.join(self.common_metrics)}")
        values = [one.metrics[model][metric].value for one in self.clients.values() if ALONE in one.metrics]
        return fmean(sorted(values, reverse=lower_is_better(metric))[: math.ceil(round(worst * len(values), 9))])


def by_name(estimates: Iterable[Estimate]) -> dict[str, Estimate]:
    """The estimates that are about a whole model, not one class."""
    return {one.name: one for one in estimates if one.of is None}


def _together(clients: Sequence[Predictions]) -> Predictions:
    people = [one.people * len(clients) + number for number, one in enumerate(clients)]
    return Predictions.joined(clients, np.concatenate(people))
