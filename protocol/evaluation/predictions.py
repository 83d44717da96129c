"""A model's predictions for each test example, reduced to what its metrics need."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from ..errors import OperatorError
from .curves import Array, sigmoid
from .results import MOST_CLASSES, Kind

# N = examples, C = classes or outputs

SUREST = 700.0  # log-odds of a probability of 1


@dataclass(frozen=True, slots=True)
class Predictions:
    """predicted, actual: (N, C) float64. people: (N,), a number for each example's person, from 0.

    binary, classes: log-odds, and 0 or 1. regression: values, with C = 1. segmentation: twice the size of the overlap
    of prediction and truth, and the sum of their sizes. tokens: the sum of their losses, and their number, with C = 1.
    """

    kind: Kind
    predicted: Array
    actual: Array
    people: Array

    @staticmethod
    def of(kind: str, output: Any, target: Any) -> Predictions:
        """The predictions for a batch. Raises OperatorError, without any value, if the arrays don't fit the kind.

        binary: log-odds and labels of 0 or 1, both (N,) or (N, C). classes: logits (N, C) and class numbers (N,).
        regression: both (N,). segmentation: logits (N, C, …), and masks of that shape or class numbers (N, …).
        tokens: the sum of their losses, and their number, both (N,).
        """
        output = np.asarray(output, np.float32 if kind == "segmentation" else np.float64)
        target = np.asarray(target)
        _require(not np.isnan(output).any() and np.isfinite(target).all(), "the outputs or targets contain NaN")
        _require(output.ndim > 0 and output.shape[:1] == target.shape[:1], "outputs and targets need one row each")
        people = np.arange(len(output))
        if kind == "segmentation":
            return Predictions(kind, *_overlaps(output, target), people)
        if kind == "classes":
            _require(output.ndim == 2 and target.size == len(output), "classes need logits (N, C) and targets (N,)")
            actual = target.reshape(-1, 1) == np.arange(output.shape[1])
            _require(actual.any(1).all(), "a target is not the number of a class")
            output = _log_odds(output)
            target = actual
            if output.shape[1] == 2:
                kind = "binary"
                output = output[:, 1]
                target = target[:, 1]
        if kind not in ("binary", "classes", "regression", "tokens"):
            raise OperatorError("the kind of predictions must be binary, classes, regression, segmentation or tokens")
        _require(output.size == target.size and output.ndim <= 2, "outputs and targets need the shape (N,) or (N, C)")
        output = output[:, None] if output.ndim == 1 else output
        target = target.reshape(output.shape).astype(np.float64)
        if kind == "regression":
            _require(output.shape[1] == 1 and np.isfinite(output).all(), "a regression needs one finite output")
            return Predictions(kind, output, target, people)
        if kind == "tokens":
            _require(np.isfinite(output).all(), "a true token has the probability 0")
            return Predictions(kind, output, target, people)
        _require(np.isin(target, (0, 1)).all(), "a binary target is neither 0 nor 1")
        return Predictions(kind, output.clip(-SUREST, SUREST), target, people)

    @staticmethod
    def joined(batches: Sequence[Predictions], groups: Any = None) -> Predictions:
        """All batches together. groups: the person of each example, as numbers or text."""
        kinds = {(batch.kind, batch.width) for batch in batches}
        _require(len(kinds) == 1, "all test examples need the same kind of prediction")
        predicted = np.concatenate([b.predicted for b in batches])
        actual = np.concatenate([b.actual for b in batches])
        groups = np.arange(len(actual)) if groups is None else np.asarray(groups)
        _require(groups.shape == (len(actual),), 'groups("test") must name the person of each test example')
        return Predictions(batches[0].kind, predicted, actual, np.unique(groups, return_inverse=True)[1])

    @staticmethod
    def none(kind: Kind, width: int) -> Predictions:
        """No examples, from which a server learns the shapes of the sums."""
        return Predictions(kind, np.zeros((0, width)), np.zeros((0, width)), np.zeros(0, np.int64))

    @property
    def width(self) -> int:
        return self.actual.shape[1]

    @property
    def detailed(self) -> range:
        """The classes that have figures of their own."""
        return range(self.width if self.width <= MOST_CLASSES else 0)

    @property
    def chosen(self) -> Array:
        """(N, C): the class with the highest probability, or the outcomes with a probability above 0.5."""
        if self.kind == "classes":
            return self.predicted.argmax(1)[:, None] == np.arange(self.width)
        return self.predicted > 0

    @property
    def curves(self) -> list[tuple[Array, Array]]:
        """Log-odds and outcomes of each class. For classes, the last pair is whether the chosen one is right."""
        pairs = [(self.predicted[:, c], self.actual[:, c]) for c in self.detailed if self.kind in ("binary", "classes")]
        if self.kind == "classes":
            pairs.append((self.predicted.max(1), (self.actual * self.chosen).sum(1)))
        return pairs

    @property
    def squared_errors(self) -> Array:
        """(N,): the Brier score of each example, summed over classes or averaged over binary outputs."""
        squares = (sigmoid(self.predicted) - self.actual) ** 2
        return squares.sum(1) if self.kind == "classes" else squares.mean(1)

    def by_person(self, values: Array) -> Array:
        """The sums of (N, K) values over each person's examples."""
        sums = np.zeros((self.people.max(initial=-1) + 1, values.shape[1]))
        np.add.at(sums, self.people, values)
        return sums


def _log_odds(logits: Array) -> Array:
    """(N, C): of each class against all others, exact also where the probability rounds to 1."""
    logits = logits.clip(-1e300, 1e300)
    top = logits.argmax(1)[:, None] == np.arange(logits.shape[1])
    shifted = (logits - logits.max(1, keepdims=True)).clip(-SUREST)
    rest = (np.exp(shifted) * ~top).sum(1, keepdims=True)
    return shifted - np.log(np.where(top, rest, 1 + rest - np.exp(shifted) * ~top))


def _overlaps(output: Array, target: Array) -> tuple[Array, Array]:
    """Voxels whose target is not a class, such as 255 or -100, don't count."""
    _require(output.ndim > 2, "a segmentation needs outputs (N, C, …)")
    n, width = output.shape[:2]
    output = output.reshape(n, width, -1)
    target = target.reshape(n, -1)
    if target.size == output.size:
        target = target.reshape(output.shape)
        _require(np.isin(target, (0, 1)).all(), "a mask is neither 0 nor 1")
        pairs = [(output[:, c] > 0, target[:, c] > 0) for c in range(width)]
    else:
        _require(target.shape[1] == output.shape[2], "outputs and masks differ in size")
        chosen = output.argmax(1)
        known = (target >= 0) & (target < width)
        pairs = [((chosen == c) & known, target == c) for c in range(1, width)]
        pairs.insert(0, (known & False, known & False))  # the background has no Dice
    overlaps = np.stack([2.0 * (mask & truth).sum(1) for mask, truth in pairs], 1)
    return overlaps, np.stack([1.0 * mask.sum(1) + truth.sum(1) for mask, truth in pairs], 1)


def _require(fits: Any, problem: str) -> None:
    if not fits:
        raise OperatorError(f"the model can't be evaluated: {problem}").without_data()
