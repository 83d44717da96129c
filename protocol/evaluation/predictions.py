"""A model's predictions for each test example, reduced to what its metrics need."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from ..errors import OperatorError
from ..site_errors import UNKNOWN_CLASS
from .curves import Array, sigmoid
from .results import BINARY_KINDS, MOST_CLASSES, Kind, PeopleKnown

# N = examples, C = classes or outputs

SUREST = 700.0  # log-odds of a probability of 1


class Curve(NamedTuple):
    """The (N,) values behind one ROC curve. Only the examples in the mask `labelled` count."""

    log_odds: Array
    outcomes: Array
    labelled: Array


@dataclass(frozen=True, slots=True)
class Predictions:
    """A model's outputs and the true values for some test examples.

    What `predicted` and `actual` hold depends on the kind:

        binary, classes   the log-odds, and 0 or 1
        findings          the log-odds, and 0, 1 or NaN for "not labelled"
        regression        the predicted and the true value, with C = 1
        segmentation      twice the size of the overlap of prediction and truth, and the sum of their sizes
        tokens            the sum of the tokens' losses, and their number, with C = 1

    Attributes:
        kind: The kind of predictions.
        predicted: (N, C) float64.
        actual: (N, C) float64.
        people: (N,) the number of each example's person, from 0.
        people_known: Whether the task has named these people. Otherwise each example counts as a person.
    """

    kind: Kind
    predicted: Array
    actual: Array
    people: Array
    people_known: PeopleKnown | None = "none"

    @staticmethod
    def of(kind: str, output: Any, target: Any) -> Predictions:
        """Check a batch of outputs and targets, and reduce it to predictions. Each example counts as a person.

        Each kind expects these outputs and targets:

            binary         log-odds and labels of 0 or 1, both (N,) or (N, C)
            findings       the same, with NaN for a missing label
            classes        logits (N, C) and class numbers (N,); two classes become one binary output
            regression     values, both (N,)
            segmentation   logits (N, C, …), and masks of that shape or class numbers (N, …)
            overlaps       `predicted` and `actual` of a segmentation, both (N, C), if its logits would be too large
            tokens         the sum of the tokens' losses, and their number, both (N,)

        Raises:
            OperatorError: The arrays don't fit the kind. The message contains none of their values.
        """
        output = np.asarray(output, np.float32 if kind == "segmentation" else np.float64)
        target = np.asarray(target)
        has_valid_targets = kind == "findings" or np.isfinite(target).all()
        _require(not np.isnan(output).any() and has_valid_targets, "the outputs or targets contain NaN")
        has_same_rows = output.ndim > 0 and output.shape[:1] == target.shape[:1]
        _require(has_same_rows, "outputs and targets need one row each")
        people = np.arange(len(output))

        if kind == "segmentation":
            return Predictions(kind, *_overlaps(output, target), people)
        if kind == "overlaps":
            _require(output.ndim == 2 and output.shape == target.shape, "overlaps need two arrays of the shape (N, C)")
            return Predictions("segmentation", output, target.astype(np.float64), people)
        if kind == "classes":
            output, target = _one_against_rest(output, target)
            if output.shape[1] == 2:
                kind = "binary"
                output = output[:, 1]
                target = target[:, 1]
        if kind not in ("binary", "findings", "classes", "regression", "tokens"):
            raise OperatorError(
                "the kind of predictions must be binary, findings, classes, regression, segmentation or tokens"
            )

        _require(output.size == target.size and output.ndim <= 2, "outputs and targets need the shape (N,) or (N, C)")
        if output.ndim == 1:
            output = output[:, None]
        target = target.reshape(output.shape).astype(np.float64)

        if kind == "regression":
            _require(output.shape[1] == 1 and np.isfinite(output).all(), "a regression needs one finite output")
            return Predictions(kind, output, target, people)
        if kind == "tokens":
            _require(np.isfinite(output).all(), "a true token has the probability 0")
            return Predictions(kind, output, target, people)
        labels = target[~np.isnan(target)]
        _require(np.isin(labels, (0, 1)).all(), "a binary target is neither 0 nor 1")
        return Predictions(kind, output.clip(-SUREST, SUREST), target, people)

    @staticmethod
    def joined(batches: Sequence[Predictions], groups: Any = None) -> Predictions:
        """Join batches into one.

        Args:
            batches: Predictions of the same kind and width.
            groups: The person of each example, as numbers or text. By default, each example is a person.
        """
        kinds = {(batch.kind, batch.width) for batch in batches}
        _require(len(kinds) == 1, "all test examples need the same kind of prediction")
        predicted = np.concatenate([batch.predicted for batch in batches])
        actual = np.concatenate([batch.actual for batch in batches])

        people_known = "none" if groups is None else "all"
        groups = np.arange(len(actual)) if groups is None else np.asarray(groups)
        _require(groups.shape == (len(actual),), 'groups("test") must name the person of each test example')
        _, people = np.unique(groups, return_inverse=True)
        return Predictions(batches[0].kind, predicted, actual, people, people_known)

    @staticmethod
    def none(kind: Kind, width: int) -> Predictions:
        """Return predictions without examples, from which a server learns the shapes of the sums."""
        return Predictions(kind, np.zeros((0, width)), np.zeros((0, width)), np.zeros(0, np.int64))

    @property
    def width(self) -> int:
        """The number of classes or outputs."""
        return self.actual.shape[1]

    @property
    def detailed(self) -> range:
        """The classes that have their own figures: all of them, or none if there are too many."""
        return range(self.width if self.width <= MOST_CLASSES else 0)

    @property
    def labelled(self) -> Array:
        """(N, C): whether the true value is known. Only findings can lack it."""
        return ~np.isnan(self.actual)

    @property
    def has_label(self) -> Array:
        """(N,): whether any true value of the example is known."""
        return self.labelled.sum(1) > 0

    @property
    def labelled_people(self) -> int:
        """The number of people who have any label."""
        return len(np.unique(self.people[self.has_label]))

    @property
    def events(self) -> Array:
        """(N, C): 1 where a classifier's example has the class or outcome, otherwise 0."""
        return 1.0 * (self.actual == 1)

    @property
    def non_events(self) -> Array:
        """(N, C): 1 where it is known not to have it. A missing label is neither an event nor a non-event."""
        return 1.0 * (self.actual == 0)

    @property
    def chosen(self) -> Array:
        """(N, C): the class with the highest probability, or the outcomes with a probability above 0.5."""
        if self.kind == "classes":
            return self.predicted.argmax(1)[:, None] == np.arange(self.width)
        return self.predicted > 0

    @property
    def curves(self) -> list[Curve]:
        """The values for each curve of a classifier.

        There is a curve for each detailed class. For classes, a last one is about whether the chosen class is right.
        """
        if self.kind not in (*BINARY_KINDS, "classes"):
            return []
        labelled = self.labelled
        curves = [Curve(self.predicted[:, index], self.actual[:, index], labelled[:, index]) for index in self.detailed]
        if self.kind == "classes":
            is_right = (self.actual * self.chosen).sum(1)
            curves.append(Curve(self.predicted.max(1), is_right, self.has_label))
        return curves

    @property
    def squared_errors(self) -> Array:
        """(N,): the Brier score of each example, summed over classes or averaged over binary outputs.

        An output without a label adds 0.
        """
        squares = np.where(self.labelled, sigmoid(self.predicted) - self.actual, 0) ** 2
        return squares.sum(1) if self.kind == "classes" else squares.mean(1)

    def with_labels_of(self, findings: Array) -> Predictions:
        """Return these predictions with only the labels of the findings in a (C,) mask."""
        return replace(self, actual=np.where(findings, self.actual, np.nan))

    def only(self, rows: Array) -> Predictions:
        """Return those of the examples that a mask selects."""
        _, people = np.unique(self.people[rows], return_inverse=True)
        return replace(self, predicted=self.predicted[rows], actual=self.actual[rows], people=people)

    def by_person(self, values: Array) -> Array:
        """Return the sums of (N, K) values over each person's examples."""
        sums = np.zeros((self.people.max(initial=-1) + 1, values.shape[1]))
        np.add.at(sums, self.people, values)
        return sums


def _one_against_rest(logits: Array, class_numbers: Array) -> tuple[Array, Array]:
    """Return the (N, C) log-odds of each class against all others, and whether it is the true class."""
    has_shapes = logits.ndim == 2 and class_numbers.size == len(logits)
    _require(has_shapes, "classes need logits (N, C) and targets (N,)")
    is_true_class = class_numbers.reshape(-1, 1) == np.arange(logits.shape[1])
    _require(is_true_class.any(1).all(), UNKNOWN_CLASS)
    return _log_odds(logits), is_true_class


def _log_odds(logits: Array) -> Array:
    """Return the (N, C) log-odds of each class against all others, exact also where the probability rounds to 1."""
    logits = logits.clip(-1e300, 1e300)
    is_top = logits.argmax(1)[:, None] == np.arange(logits.shape[1])
    shifted = (logits - logits.max(1, keepdims=True)).clip(-SUREST)

    # The top class has the weight 1. It is kept out of the sum, where it would swallow tiny weights.
    lower_weights = np.exp(shifted) * ~is_top
    lower_sum = lower_weights.sum(1, keepdims=True)
    return shifted - np.log(np.where(is_top, lower_sum, 1 + lower_sum - lower_weights))


def _overlaps(output: Array, target: Array) -> tuple[Array, Array]:
    """Return the (N, C) numerators and denominators of a segmentation's Dice scores.

    These are twice the overlap of the predicted and the true mask, and the sum of their sizes. The target has either a
    mask for each class, or a class number for each voxel. Voxels whose number is not a class, such as 255 or -100,
    don't count.
    """
    _require(output.ndim > 2, "a segmentation needs outputs (N, C, …)")
    examples, width = output.shape[:2]
    output = output.reshape(examples, width, -1)
    target = target.reshape(examples, -1)

    if target.size == output.size:
        target = target.reshape(output.shape)
        _require(np.isin(target, (0, 1)).all(), "a mask is neither 0 nor 1")
        mask_pairs = [(output[:, index] > 0, target[:, index] > 0) for index in range(width)]
    else:
        _require(target.shape[1] == output.shape[2], "outputs and masks differ in size")
        chosen = output.argmax(1)
        is_class = (target >= 0) & (target < width)
        empty = np.zeros_like(is_class)
        mask_pairs = [(empty, empty)]  # class 0 is the background, which has no Dice score
        mask_pairs += [((chosen == index) & is_class, target == index) for index in range(1, width)]

    overlaps = np.stack([2.0 * (predicted & true).sum(1) for predicted, true in mask_pairs], 1)
    sizes = np.stack([1.0 * predicted.sum(1) + true.sum(1) for predicted, true in mask_pairs], 1)
    return overlaps, sizes


def _require(fits: Any, problem: str) -> None:
    if not fits:
        raise OperatorError(f"the model can't be evaluated: {problem}").without_data()
