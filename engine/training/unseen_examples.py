"""Limits an evaluation to the people whom none of its models has been trained on."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, get_args

import numpy as np
from safetensors.numpy import load_file, save_file

from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.evaluation.results import Kind

from .site_rows import KnownRows

_KINDS: tuple[Kind, ...] = get_args(Kind)


class Predicted(NamedTuple):
    """A model's predictions for all test examples, and which of these have trained it."""

    predictions: Predictions
    known: KnownRows

    def write(self, file: Path) -> None:
        predictions = self.predictions
        arrays = {
            "facts": [_KINDS.index(predictions.kind), self.known.may_be_more],
            "predicted": predictions.predicted,
            "actual": predictions.actual,
            "people": predictions.people,
            "is_known": self.known.is_known,
        }
        save_file({name: np.ascontiguousarray(array) for name, array in arrays.items()}, file)

    @staticmethod
    def read(file: Path) -> Predicted:
        arrays = load_file(file)
        kind, may_be_more = arrays["facts"].tolist()
        predictions = Predictions(_KINDS[int(kind)], arrays["predicted"], arrays["actual"], arrays["people"])
        return Predicted(predictions, KnownRows(arrays["is_known"], bool(may_be_more)))


def without_known_people(of_models: Sequence[Predicted]) -> tuple[list[Predictions], KnownRows]:
    """Return each model's predictions without the people of any known row, and the examples that have gone.

    Raises:
        OperatorError: None is left.
    """
    people = of_models[0].predictions.people
    has_trained = np.any([known.is_known for _, known in of_models], axis=0)
    stays = ~np.isin(people, people[has_trained])
    if not stays.any():
        raise OperatorError(
            "all of this site's test examples have trained the model: evaluate without this site"
        ).without_data()

    _, new_people = np.unique(people[stays], return_inverse=True)
    remaining = [
        replace(
            predictions, predicted=predictions.predicted[stays], actual=predictions.actual[stays], people=new_people
        )
        for predictions, _ in of_models
    ]
    return remaining, KnownRows(~stays, may_be_more=any(known.may_be_more for _, known in of_models))
