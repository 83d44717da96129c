"""Metrics with intervals from three sums over the sites. `measure` does the same for one site alone.

    locate      where each model's predictions lie, so that the cells are fine enough there
    histograms  the examples of each outcome by predicted risk: ROC curve, its area, and calibration
    moments     each metric is a ratio of two sums over people, and the products of these sums give its variance

`summarize` turns the last two into estimates, differences between two models, and curves.

An example's part in the variance of the area is its placement among the other outcome, as in DeLong's method. It is
summed by person: Obuchowski 1997, "Nonparametric analysis of clustered ROC curve data", Biometrics 53.
"""

import math
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ..fit_checks import RiskGroup
from . import curves
from .curves import CELLS, COUNT_TOLERANCE, EXAMPLES, HISTOGRAM_SHAPE, PEOPLE, Array
from .intervals import difference_interval, ratio_interval
from .predictions import Predictions
from .results import BINARY_KINDS, MOST_CLASSES, Estimate, Scores

# M = models: one, or two with the same examples. R = curves of a model. N = examples. K = columns of the moments.

Key = tuple[str, int | None]  # a metric's name and class
LOCATION = (MOST_CLASSES + 1, 3)  # for each curve, the three sums of `location_sums`

# The columns of the moments: a person's examples, a 1, and then the numerator and denominator of each ratio.
EXAMPLES_COLUMN, ONES_COLUMN, FIRST_RATIO_COLUMN = range(3)
# A binary model's first two ratios are those of its area. Their denominators count the non-events and the events.
OUTCOME_COLUMNS = (FIRST_RATIO_COLUMN + 1, FIRST_RATIO_COLUMN + 3)


class Ratio(NamedTuple):
    """Each example's part of the two sums whose quotient is a metric. For a segmentation, it is each person's part."""

    numerators: Array
    denominators: Array


Metric = tuple[Key, list[Ratio]]  # a metric is the mean of some ratios


@dataclass(frozen=True, slots=True)
class Frame:
    """What sites learn from the first two sums.

    Attributes:
        scales: (M, R, 2) the middle and the spread of each curve's predictions, from `scales_of`.
        placements: (M, R, 2, CELLS) the placement of an example by its outcome and cell, from `placements_of`.
    """

    scales: Array
    placements: Array


@dataclass(frozen=True, slots=True)
class _Moments:
    """The parts of the (K + 1, K) sum of `moments` over all sites."""

    total: Array

    @property
    def sums(self) -> Array:
        """(K,) each column's sum, which is its product with the column of ones."""
        return self.total[ONES_COLUMN]

    @property
    def contributors(self) -> Array:
        """(K,) the number of people whose value in each column is not 0."""
        return self.total[-1]

    @property
    def examples(self) -> float:
        return self.sums[EXAMPLES_COLUMN]

    @property
    def people(self) -> float:
        return self.sums[ONES_COLUMN]

    def variance(self, gradient: Array) -> float:
        """Return the variance of a function of ratios, from its (K,) gradient by the sums (the delta method)."""
        products = self.total[:-1]
        sum_of_squares = max(0.0, float(gradient @ products @ gradient))
        return sum_of_squares * self.people / max(1, self.people - 1)


class _Measurement(NamedTuple):
    """A metric of one model, with what a paired comparison needs."""

    estimate: Estimate
    gradient: Array  # (K,) of the metric by the sums
    people: int  # the fewest behind any of its ratios
    classes: int  # of which it is the mean, if it is an AUC


def measure(model: Predictions, against: Predictions | None = None, *, limit: int = 0) -> Scores:
    """Compute all figures for predictions that are in one place.

    Args:
        model: A model's predictions.
        against: Another model's predictions for the same examples, to compare them with.
        limit: Metrics of fewer people than this are left out.
    """
    models = [model, against] if against else [model]
    scales = scales_of(location_sums(models), model.kind)
    cells = histograms(models, scales)
    frame = Frame(scales, placements_of(cells, limit=0))
    scores = summarize(Predictions.none(model.kind, model.width), frame, cells, moments(models, frame), limit)

    tables = [np.array(masks).sum(-1).tolist() for masks in confusion(model)]
    matrix = tables[0] if len(tables) == 1 else []
    return scores.model_copy(update={"confusion": matrix, "people_known": model.people_known})


def location_sums(models: Sequence[Predictions]) -> Array:
    """Return a site's (M, *LOCATION) part of the first sum.

    For each curve, these are the number, the sum and the sum of squares of asinh(log-odds). For a regression, they are
    the number of targets, their sum, and their number times the logarithm of a typical spread.
    """
    sums = np.zeros((len(models), *LOCATION))
    for model_sums, model in zip(sums, models, strict=True):
        # Examples without a label count too, or the sums of a rarely labelled finding would describe few people.
        for index, curve in enumerate(model.curves):
            model_sums[index] = [(np.arcsinh(curve.log_odds) ** power).sum() for power in range(3)]
        if model.kind == "regression":
            examples = len(model.actual)
            spread = model.actual.std() + np.abs(model.predicted - model.actual).mean()
            model_sums[0] = examples, model.actual.sum(), examples * math.log(spread or 1)
    return sums


def scales_of(location: Array, kind: str) -> Array:
    """Return the middle and the spread of each curve's predictions, from the sum of `location_sums`.

    For a regression, they are the targets' mean and a unit for the errors.
    """
    means = location[..., 1:] / location[..., :1].clip(1)
    middle, second_mean = np.moveaxis(means, -1, 0)
    if kind == "regression":
        return np.stack([middle, np.exp(second_mean)], -1)
    variance = (second_mean - middle**2).clip(1e-14)
    return np.stack([middle, np.sqrt(variance)], -1)


def histograms(models: Sequence[Predictions], scales: Array) -> Array:
    """Return a site's (M, R, 3, 2, CELLS) part of the second sum: a `curves.histogram` for each curve of each model."""
    sums: list[Array] = []
    for model, model_scales in zip(models, scales, strict=True):
        for curve, scale in zip(model.curves, model_scales, strict=False):
            log_odds = curve.log_odds[curve.labelled]
            outcomes = curve.outcomes[curve.labelled]
            people = model.people[curve.labelled]
            shares = 1 / np.bincount(people)[people]
            sums.append(curves.histogram(_cells_of(log_odds, scale), outcomes, shares, curves.sigmoid(log_odds)))
    return np.reshape(sums, (len(models), len(models[0].curves), *HISTOGRAM_SHAPE))


def placements_of(cells: Array, limit: int) -> Array:
    """Return the (M, R, 2, CELLS) placements from the sum of `histograms`, in steps of `limit` people."""
    placements = [
        curves.placements(histogram[EXAMPLES], curves.examples_per_step(histogram, limit))
        for model_histograms in cells
        for histogram in model_histograms
    ]
    return np.reshape(placements, (*cells.shape[:2], 2, CELLS))


def moments(models: Sequence[Predictions], frame: Frame) -> Array:
    """Return a site's (K + 1, K) part of the third sum.

    Each person has K values: their number of examples, a 1, and their part of the numerator and the denominator of
    each ratio of each model. The first K rows are the sums of the products of these values. The last row counts the
    people for whom each value is not 0. Examples and people without any label add nothing.
    """
    first = models[0]
    examples = first.by_person(1.0 * first.has_label[:, None])
    columns = [examples, 1.0 * (examples > 0)]
    for index, model in enumerate(models):
        ratios = [ratio for _, metric_ratios in _metrics(model, frame, index) for ratio in metric_ratios]
        parts = np.stack([part for ratio in ratios for part in ratio], 1)
        columns.append(parts if model.kind == "segmentation" else model.by_person(parts))

    by_person = np.concatenate(columns, 1)
    contributors = (by_person != 0).sum(0, keepdims=True)
    return np.concatenate([by_person.T @ by_person, contributors])


def confusion(model: Predictions) -> list[list[list[Array]]]:
    """Return (N,) masks by table, true class and predicted class.

    Classes have one table, and binary outputs have one each. Other kinds, and too many classes, have none.
    """
    actual = model.events > 0
    non_events = model.non_events > 0
    chosen = model.chosen
    classes = model.detailed

    tables: list[list[list[Array]]] = []
    if model.kind == "classes" and classes:
        tables.append(_cross([actual[:, index] for index in classes], [chosen[:, index] for index in classes]))
    if model.kind in BINARY_KINDS:
        for output in classes:
            is_predicted = chosen[:, output]
            tables.append(_cross([non_events[:, output], actual[:, output]], [~is_predicted, is_predicted]))
    return tables


def summarize(blank: Predictions, frame: Frame, cells: Array, total: Array, limit: int) -> Scores:
    """Compute the figures from the sums of all sites, except for the confusion matrix.

    Args:
        blank: Predictions of the right kind and width, without examples.
        frame: The scales and placements with which the sites computed their moments.
        cells: The sum of `histograms`: one histogram for each model and curve.
        total: The sum of `moments`.
        limit: Metrics, and steps of curves, of fewer people than this are left out.
    """
    if blank.kind in ("regression", "tokens"):  # one person gives no interval
        limit = max(limit, 2)
    summed = _Moments(total)
    # The sums cover one model, or also a second one to compare it with.
    first, *others = _estimate_metrics(blank, frame, cells, summed, limit)
    other = others[0] if others else {}

    has_area = ("auc", None) in first
    # For one binary output: the numbers of people with a non-event and with an event. With a limit, they are
    # reported only if the area is, because both then reach the limit.
    outcomes: list[int] = []
    if _has_one_output(blank) and (has_area or not limit):
        outcomes = [round(summed.contributors[column]) for column in OUTCOME_COLUMNS]

    roc, auc_error = _roc_curves(blank, cells, first, limit) if has_area else ([], 0.0)
    return Scores(
        kind=blank.kind,
        examples=round(summed.examples),
        people=round(summed.people),
        outputs=blank.width,
        metrics=[measurement.estimate for measurement in first.values()],
        against=[measurement.estimate for measurement in other.values()],
        differences=_differences(first, other, summed),
        outcomes=outcomes,
        roc=roc,
        calibration=_calibration_curve(blank, cells, limit),
        auc_error=auc_error,
    )


# Estimates


def _estimate_metrics(
    blank: Predictions, frame: Frame, cells: Array, summed: _Moments, limit: int
) -> list[dict[Key, _Measurement]]:
    """Return each model's metrics that have `limit` people behind each ratio. The arguments are as in `summarize`."""
    models: list[dict[Key, _Measurement]] = []
    next_column = FIRST_RATIO_COLUMN
    for index, model_histograms in enumerate(cells):
        measurements: dict[Key, _Measurement] = {}
        for key, ratios in _metrics(blank, frame, index):
            name, metric_class = key
            # Each ratio has two columns, in the order in which `moments` wrote them: numerator, then denominator.
            numerators = next_column + 2 * np.arange(len(ratios))
            next_column += 2 * len(ratios)
            if name == "dice":  # the mean over classes has only those that anyone has
                numerators = numerators[summed.contributors[numerators + 1] > 0]

            classes = [*blank.detailed] if metric_class is None else [metric_class]
            covers = None
            if key == ("auc", None) and blank.kind == "findings":
                numerators, classes = _findings_with_area(numerators, summed, limit)
                covers = (len(classes), blank.width) if len(classes) < blank.width else None
            if not len(numerators):
                continue
            people = round(summed.contributors[numerators + 1].min())
            if people < max(limit, 1):
                continue

            ratio, gradient = _mean_ratio(name, numerators, summed)
            variance = summed.variance(gradient)
            if name == "auc":
                ratio, variance = _mean_area([model_histograms[curve] for curve in classes], summed, variance)

            # `unit` matters only for a regression, whose errors were summed in multiples of it.
            _, unit = frame.scales[index, 0]
            estimate, slope = _metric_from_ratio(key, _with_interval(name, blank.kind, ratio, variance, people), unit)
            estimate = estimate.model_copy(update={"covers": covers})
            measurements[key] = _Measurement(estimate, gradient * slope, people, len(classes))
        models.append(measurements)
    return models


def _findings_with_area(numerators: Array, summed: _Moments, limit: int) -> tuple[Array, list[int]]:
    """Return the numerators' columns and the numbers of the findings that have `limit` people with each outcome."""
    by_finding = numerators.reshape(-1, 2)  # an area has a ratio for each outcome
    has_area = summed.contributors[by_finding + 1].round().min(1) >= max(limit, 1)
    return by_finding[has_area].ravel(), np.flatnonzero(has_area).tolist()


def _mean_ratio(name: str, numerators: Array, summed: _Moments) -> tuple[float, Array]:
    """Return the mean of the ratios whose numerators are in these columns, and its (K,) gradient by the sums."""
    sums = summed.sums
    denominators = numerators + 1
    ratios = sums[numerators] / sums[denominators]

    # An area has a ratio for each outcome. Its variance is that of their sum, not of their mean.
    factor = 2 if name == "auc" else 1
    gradient = np.zeros(len(sums))
    gradient[numerators] = factor / len(numerators) / sums[denominators]
    gradient[denominators] = -ratios * gradient[numerators]
    return float(ratios.mean()), gradient


def _mean_area(class_histograms: list[Array], summed: _Moments, clustered_variance: float) -> tuple[float, float]:
    """Return the mean area under these classes' ROC curves, and its variance.

    The areas come from the histograms, because the placements in the moments are rounded. For one curve with one
    example for each person, the histogram also gives DeLong's variance. Otherwise that of the moments is used.
    """
    areas, variances = zip(*(curves.area(histogram[EXAMPLES]) for histogram in class_histograms), strict=True)
    mean_area = sum(areas) / len(areas)
    if len(areas) == 1 and summed.examples == summed.people:
        return mean_area, variances[0]
    return mean_area, clustered_variance


def _with_interval(name: str, kind: str, ratio: float, variance: float, people: int) -> Array:
    """Return a ratio with the lower and the upper end of its interval."""
    upper_bound = 2.0 if (name, kind) == ("brier", "classes") else 1.0  # summed over classes, it is from 0 to 2
    ends = ratio_interval(name, ratio / upper_bound, math.sqrt(variance) / upper_bound, people)
    return np.array([ratio, *ends * upper_bound])


def _metric_from_ratio(key: Key, ratio_and_ends: Array, unit: float) -> tuple[Estimate, float]:
    """Convert a ratio and its interval to the metric's own scale, and return the derivative of that conversion too.

    A regression's errors were summed in multiples of `unit`. The ratio of RMSE is its square, and that of R² is 1 - R².
    """
    name, of = key
    if name == "rmse":
        value, low, high = (unit * ratio_and_ends**0.5).tolist()
        slope = unit / (2 * ratio_and_ends[0] ** 0.5 or 1)
    elif name == "r2":
        value, high, low = (1 - ratio_and_ends).tolist()
        slope = -1
    else:
        slope = unit if name == "mae" else 1
        value, low, high = (slope * ratio_and_ends).tolist()
    return Estimate(name=name, of=of, value=value, low=low, high=high), slope


# Differences


def _differences(first: dict[Key, _Measurement], other: dict[Key, _Measurement], summed: _Moments) -> list[Estimate]:
    """Return the first model's metrics minus the other's, with paired intervals, for the metrics that both have."""
    differences: list[Estimate] = []
    for key, measurement in first.items():
        if key not in other:
            continue
        estimate = measurement.estimate
        difference = estimate.value - other[key].estimate.value
        variance = summed.variance(measurement.gradient - other[key].gradient)
        people = min(measurement.people, other[key].people)  # a precision has each model's own positives
        low, high = difference_interval(estimate.name, difference, variance, people, measurement.classes).tolist()
        differences.append(estimate.model_copy(update={"value": difference, "low": low, "high": high}))
    return differences


# Curves


def _roc_curves(
    blank: Predictions, cells: Array, measured: Container[Key], limit: int
) -> tuple[list[list[tuple[float, float]]], float]:
    """Return the ROC curves, and the largest error of an area that ties can cause, rounded up to three decimals.

    With one binary output there is a curve for each model. Otherwise there is one for each class of the first model.
    It is empty if that class's area is not among the `measured` metrics.
    """
    selected = cells[:, 0] if _has_one_output(blank) else cells[0, : len(blank.detailed)]
    roc: list[list[tuple[float, float]]] = []
    largest_error = 0.0
    for index, histogram in enumerate(selected):
        if _has_one_output(blank) or ("auc", index) in measured:
            roc.append(curves.roc(histogram[EXAMPLES], curves.examples_per_step(histogram, limit)))
            largest_error = max(largest_error, curves.tie_error(histogram[EXAMPLES]))
        else:
            roc.append([])
    return roc, math.ceil(1e3 * largest_error) / 1e3


def _calibration_curve(blank: Predictions, cells: Array, limit: int) -> list[RiskGroup]:
    """Return the first model's calibration, if it has one output or classes, and `limit` people with each outcome."""
    if not (_has_one_output(blank) or blank.kind == "classes"):
        return []
    histogram = cells[0, -1]  # for classes, the last curve is whether the chosen class is right
    people_by_outcome = histogram[PEOPLE].sum(1)
    if people_by_outcome.min() >= limit - COUNT_TOLERANCE:
        return curves.calibration(histogram, limit)
    return []


def _has_one_output(model: Predictions) -> bool:
    return model.kind in BINARY_KINDS and model.width == 1


# The metrics as ratios


def _metrics(model: Predictions, frame: Frame, model_index: int) -> Iterator[Metric]:
    """Yield each metric of a model with its ratios, the main one first."""
    match model.kind:
        case "regression":
            yield from _regression_metrics(model, frame.scales[model_index, 0])
        case "tokens":
            yield ("loss", None), [Ratio(model.predicted[:, 0], model.actual[:, 0])]
        case "segmentation":
            yield from _segmentation_metrics(model)
        case "binary" | "findings" | "classes":
            yield from _classifier_metrics(model, frame, model_index)


def _regression_metrics(model: Predictions, scale: Array) -> Iterator[Metric]:
    mean, unit = scale
    errors = (model.predicted - model.actual)[:, 0] / unit
    deviations = (model.actual[:, 0] - mean) / unit
    ones = np.ones(len(errors))
    yield ("rmse", None), [Ratio(errors**2, ones)]
    yield ("mae", None), [Ratio(np.abs(errors), ones)]
    yield ("r2", None), [Ratio(errors**2, deviations**2)]


def _segmentation_metrics(model: Predictions) -> Iterator[Metric]:
    """Yield the Dice scores. A case is a person, and one without a class in either mask has no Dice score for it."""
    overlaps = model.by_person(model.predicted).T
    sizes = model.by_person(model.actual).T
    dice_by_class: list[Ratio] = []
    for overlap, size in zip(overlaps, sizes, strict=True):
        dice_by_class.append(Ratio(overlap / size.clip(1), 1.0 * (size > 0)))

    yield ("dice", None), dice_by_class
    if model.width > 1:
        for index in model.detailed:
            yield ("dice", index), [dice_by_class[index]]


def _classifier_metrics(model: Predictions, frame: Frame, model_index: int) -> Iterator[Metric]:
    """Yield the metrics of the whole model, then those of each class or binary output.

    `model.actual` and `model.chosen` mark each example's true and predicted classes. `model.detailed` lists all
    classes, or none if there are more than MOST_CLASSES.
    """
    actual = model.actual
    chosen = model.chosen
    # Accuracy and Brier score are means over labels, so an example weighs as much as its share of labelled outputs.
    weights = model.labelled.mean(1)
    areas = [_area_ratios(model, frame, model_index, output) for output in model.detailed]
    correct = (chosen * actual).sum(1) if model.kind == "classes" else (chosen == actual).mean(1)
    yield ("auc", None), [ratio for ratios in areas for ratio in ratios]
    yield ("accuracy", None), [Ratio(correct, weights)]
    yield ("brier", None), [Ratio(model.squared_errors, weights)]

    for output in model.detailed:
        events = model.events[:, output]
        non_events = model.non_events[:, output]
        predicted_events = chosen[:, output] & model.labelled[:, output]
        true_positives = predicted_events * events
        of = output if model.width > 1 else None  # a single output's metrics are those of the whole model
        if model.width > 1:
            yield ("auc", output), areas[output]
        yield ("recall", of), [Ratio(true_positives, events)]
        if model.kind in BINARY_KINDS:
            yield ("specificity", of), [Ratio(~predicted_events * non_events, non_events)]
        yield ("precision", of), [Ratio(true_positives, 1.0 * predicted_events)]


def _area_ratios(model: Predictions, frame: Frame, index: int, output: int) -> list[Ratio]:
    """Return the mean placement of the non-events and that of the events. Each of them is the output's area."""
    cells = _cells_of(model.predicted[:, output], frame.scales[index, output])
    as_non_event, as_event = frame.placements[index, output][:, cells]
    events = model.events[:, output]
    non_events = model.non_events[:, output]
    return [Ratio(as_non_event * non_events, non_events), Ratio(as_event * events, events)]


def _cells_of(log_odds: Array, scale: Array) -> Array:
    """Return each prediction's cell. The cells are finest near the middle of the predictions."""
    middle, spread = scale
    distances = (np.arcsinh(log_odds) - middle) / spread
    return curves.cells_of(distances / (1 + np.abs(distances)))


def cell_edges(scale: Array) -> Array:
    """Return the (CELLS + 1,) probabilities at the edges of the cells of a curve with this middle and spread."""
    middle, spread = scale
    positions = curves.edge_positions()[1:-1]
    distances = positions / (1 - np.abs(positions))
    log_odds = np.sinh((middle + spread * distances).clip(-10, 10))  # beyond that, a probability is 0 or 1
    return np.concatenate([[0], curves.sigmoid(log_odds), [1]])


def _cross(true_classes: list[Array], predicted_classes: list[Array]) -> list[list[Array]]:
    return [[true & predicted for predicted in predicted_classes] for true in true_classes]
