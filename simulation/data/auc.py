"""The area under the ROC curve, for clients that are created from arrays."""

import math
from typing import Any

import numpy as np
from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.curves import area

AUC = "auc"


def auc(output: Any, target: Tensor) -> dict[str, float]:
    """Return the AUC of one logit, or the mean AUC of each class against the others. With one class, it is NaN.

    Raises:
        OperatorError: The model is not a classifier with one label for each example.
    """
    labels = target.flatten()
    has_scores = isinstance(output, Tensor) and output.ndim <= 2 and len(output) == len(labels)
    logits = output.reshape(len(labels), -1).double() if has_scores else None
    if logits is None or not set(labels.unique().tolist()) <= set(range(max(2, logits.shape[1]))):
        raise OperatorError("the AUC needs one class for each example, and one logit or one for each class")

    classes = [int(label) for label in labels.unique()]
    if len(classes) < 2 or not logits.isfinite().all():
        return {AUC: math.nan}
    if logits.shape[1] == 1:
        return {AUC: _area(logits[:, 0], labels == 1)}
    return {AUC: float(np.mean([_area(_log_odds(logits, label), labels == label) for label in classes]))}


def _log_odds(logits: Tensor, label: int) -> Tensor:
    """Return scores in the order of the class's probabilities, which would themselves round to ties near 1."""
    others = [column for column in range(logits.shape[1]) if column != label]
    return logits[:, label] - logits[:, others].logsumexp(1)


def _area(scores: Tensor, is_event: Tensor) -> float:
    values, cells = np.unique(scores.detach().numpy(), return_inverse=True)
    counts = np.zeros((2, len(values)))
    np.add.at(counts, (is_event.long().numpy(), cells), 1)
    return area(counts)[0]
