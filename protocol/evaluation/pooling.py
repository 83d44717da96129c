"""Metrics with intervals from three sums over the sites. `measure` does the same for one site alone.

    locate      where each model's predictions lie, so that the cells are fine enough there
    histograms  the examples of each outcome by predicted risk: ROC curve, its area, and calibration
    moments     each metric is a ratio of two sums over people, and the products of these sums give its variance

An example's part in the variance of the area is its placement among the other outcome, as in DeLong's method. It is
summed by person: Obuchowski 1997, "Nonparametric analysis of clustered ROC curve data", Biometrics 53.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from . import curves
from .curves import CELLS, Array
from .predictions import Predictions
from .results import MOST_CLASSES, Estimate, Scores

# M = models: one, or two with the same examples. R = curves of a model. K = sums of all metrics of all models.

Key = tuple[str, int | None]  # a metric's name and class
Ratio = tuple[Array, Array]  # numerators and denominators
NORMAL_REACH = 1.959963984540054  # standard errors on each side of a 95 % interval
COUNTED = ("accuracy", "recall", "specificity", "precision")
LOCATION = (MOST_CLASSES + 1, 3)


@dataclass(frozen=True, slots=True)
class Frame:
    """What sites learn from the first two sums. scales: (M, R, 2), see `scales_of`. placements: (M, R, 2, CELLS)."""

    scales: Array
    placements: Array


def measure(model: Predictions, against: Predictions | None = None, *, limit: int = 0) -> Scores:
    """All figures for predictions that are in one place.

    against: another model's for the same examples. limit: metrics of fewer people are left out.
    """
    models = [model, against] if against else [model]
    scales = scales_of(locate(models), model.kind)
    cells = histograms(models, scales)
    frame = Frame(scales, placements_of(cells, 0))
    scores = summarize(Predictions.none(model.kind, model.width), frame, cells, moments(models, frame), limit)
    tables = [np.array(table).sum(-1).tolist() for table in confusion(model)]
    return scores.model_copy(update={"confusion": tables[0] if len(tables) == 1 else []})


def locate(models: Sequence[Predictions]) -> Array:
    """(M, *LOCATION): a site's part of the first sum."""
    sums = np.zeros((len(models), *LOCATION))
    for own, model in zip(sums, models, strict=True):
        for at, (log_odds, _) in enumerate(model.curves):
            own[at] = [(np.arcsinh(log_odds) ** power).sum() for power in range(3)]
        if model.kind == "regression":
            n = len(model.actual)
            spread = model.actual.std() + np.abs(model.predicted - model.actual).mean()
            own[0] = n, model.actual.sum(), n * math.log(spread or 1)
    return sums


def scales_of(location: Array, kind: str) -> Array:
    """The middle and the spread of each curve's predictions; for a regression, the targets' mean and a unit."""
    middle, second = np.moveaxis(location[..., 1:] / location[..., :1].clip(1), -1, 0)
    spread = np.exp(second) if kind == "regression" else np.sqrt((second - middle**2).clip(1e-14))
    return np.stack([middle, spread], -1)


def histograms(models: Sequence[Predictions], scales: Array) -> Array:
    """(M, R, 3, 2, CELLS): a site's part of the second sum."""
    shares = 1 / np.bincount(models[0].people)[models[0].people]
    sums = [
        curves.histogram(_cells(log_odds, scale), outcomes, shares, curves.sigmoid(log_odds))
        for model, own in zip(models, scales, strict=True)
        for (log_odds, outcomes), scale in zip(model.curves, own, strict=False)
    ]
    return np.reshape(sums, (len(models), len(models[0].curves), 3, 2, CELLS))


def placements_of(cells: Array, limit: int) -> Array:
    """(M, R, 2, CELLS), in steps of `limit` people."""
    placed = [curves.placements(one[0], _step(one, limit)) for model in cells for one in model]
    return np.reshape(placed, (*cells.shape[:2], 2, CELLS))


def moments(models: Sequence[Predictions], frame: Frame) -> Array:
    """(K + 1, K): a site's part of the third sum. The last row counts the people who are part of each sum."""
    first = models[0]
    columns = [first.by_person(np.ones((len(first.people), 1)))]
    columns.append(np.ones_like(columns[0]))
    for at, model in enumerate(models):
        values = np.stack([part for _, ratios in _ratios(model, frame, at) for ratio in ratios for part in ratio], 1)
        columns.append(values if model.kind == "segmentation" else model.by_person(values))
    people = np.concatenate(columns, 1)
    return np.concatenate([people.T @ people, (people != 0).sum(0, keepdims=True)])


def confusion(model: Predictions) -> list[list[list[Array]]]:
    """(N,) masks by true and predicted class: one table for classes, or one for each binary output."""
    actual = model.actual > 0
    chosen = model.chosen
    classes = model.detailed
    if model.kind == "classes" and classes:
        return [[[actual[:, true] & chosen[:, c] for c in classes] for true in classes]]
    binary = classes if model.kind == "binary" else ()
    return [[[(actual[:, c] == a) & (chosen[:, c] == b) for b in (0, 1)] for a in (0, 1)] for c in binary]


def summarize(blank: Predictions, frame: Frame, cells: Array, total: Array, limit: int) -> Scores:
    """The figures from the sums of all sites, without the confusion matrix.

    blank: `Predictions.none`. limit: metrics, and steps of curves, of fewer people are left out.
    """
    products = total[:-1]
    sums = total[1]
    people = total[-1]
    if blank.kind in ("regression", "tokens"):  # one person gives no interval
        limit = max(limit, 2)
    column = 2
    models = list[dict[Key, tuple[Estimate, Array, int]]]()
    for at in range(len(cells)):
        models.append(estimates := {})
        for (name, of), ratios in _ratios(blank, frame, at):
            tops = column + 2 * np.arange(len(ratios))
            column += 2 * len(ratios)
            if name == "dice":  # the mean over classes has those that anyone has
                tops = tops[people[tops + 1] > 0]
            if not len(tops) or (fewest := round(people[tops + 1].min())) < max(limit, 1):
                continue
            values = sums[tops] / sums[tops + 1]
            gradient = np.zeros(len(sums))
            gradient[tops] = (1 + (name == "auc")) / len(tops) / sums[tops + 1]  # an area has a ratio for each outcome
            gradient[tops + 1] = -values * gradient[tops]
            value = float(values.mean())
            variance = _variance(gradient, total)
            if name == "auc":
                areas = [curves.area(cells[at, c, 0]) for c in (blank.detailed if of is None else [of])]
                value = sum(auc for auc, _ in areas) / len(areas)
                variance = areas[0][1] if len(areas) == 1 and sums[0] == sums[1] else variance
            most = 2.0 if (name, blank.kind) == ("brier", "classes") else 1.0
            ends = _interval(name, value / most, math.sqrt(variance) / most, fewest)
            (value, low, high), slope = _reported(name, np.array([value, *ends * most]), frame.scales[at, 0, 1])
            estimates[name, of] = Estimate(name=name, of=of, value=value, low=low, high=high), gradient * slope, fewest
    differences = list[Estimate]()
    for key, (one, gradient, fewest) in models[0].items():
        for other, other_gradient, _ in (model[key] for model in models[1:] if key in model):
            value = one.value - other.value
            reach = NORMAL_REACH * _variance(gradient - other_gradient, total) ** 0.5
            reach = reach if reach > 1e-6 * abs(value) else abs(value)  # without variation, no difference is shown
            reach += (one.name in COUNTED) / fewest  # the continuity correction of McNemar's test
            differences.append(one.model_copy(update={"value": value, "low": value - reach, "high": value + reach}))
    single = blank.kind == "binary" and blank.width == 1
    has_area = ("auc", None) in models[0]
    drawn = cells[:, 0] if single else cells[0, : len(blank.detailed)]
    calibrated = cells[0, -1:] if single or blank.kind == "classes" else ()
    enough = [one for one in calibrated if one[1].sum(1).min() >= limit - 1e-3]
    return Scores(
        kind=blank.kind,
        examples=round(sums[0]),
        people=round(products[1, 1]),
        outputs=blank.width,
        metrics=[one for one, *_ in models[0].values()],
        against=[one for model in models[1:] for one, *_ in model.values()],
        differences=differences,
        outcomes=[round(people[at]) for at in (3, 5)] if single and (has_area or not limit) else [],
        roc=[curves.roc(one[0], _step(one, limit)) for one in drawn] if has_area else [],
        calibration=curves.calibration(enough[0], limit) if enough else [],
        auc_error=math.ceil(1e3 * max((curves.tie_error(one[0]) for one in drawn), default=0)) / 1e3 * has_area,
    )


def _ratios(model: Predictions, frame: Frame, at: int) -> Iterator[tuple[Key, list[Ratio]]]:
    """Each metric of the model `at`, as the mean of some ratios."""
    actual = model.actual
    ones = np.ones(len(model.actual))
    if model.kind == "regression":
        mean, unit = frame.scales[at, 0]
        errors = (model.predicted - actual)[:, 0] / unit
        spread = (actual[:, 0] - mean) / unit
        yield ("rmse", None), [(errors**2, ones)]
        yield ("mae", None), [(np.abs(errors), ones)]
        yield ("r2", None), [(errors**2, spread**2)]
        return
    if model.kind == "tokens":
        yield ("loss", None), [(model.predicted[:, 0], actual[:, 0])]
        return
    if model.kind == "segmentation":  # a case is a person; one without the class in either mask has no Dice for it
        overlaps = model.by_person(model.predicted).T
        sizes = model.by_person(actual).T
        dice = [(overlap / size.clip(1), 1.0 * (size > 0)) for overlap, size in zip(overlaps, sizes, strict=True)]
        yield ("dice", None), dice
        yield from ((("dice", c), [dice[c]]) for c in model.detailed if model.width > 1)
        return
    chosen = model.chosen
    areas = list[list[Ratio]]()
    for c in model.detailed:
        placed = frame.placements[at, c][:, _cells(model.predicted[:, c], frame.scales[at, c])]
        areas.append([(placed[0] * (1 - actual[:, c]), 1 - actual[:, c]), (placed[1] * actual[:, c], actual[:, c])])
    right = (chosen * actual).sum(1) if model.kind == "classes" else (chosen == actual).mean(1)
    yield ("auc", None), [ratio for ratios in areas for ratio in ratios]
    yield ("accuracy", None), [(right, ones)]
    yield ("brier", None), [(model.squared_errors, ones)]
    for c in model.detailed:
        of = c if model.width > 1 else None
        hits = chosen[:, c] * actual[:, c]
        yield from [(("auc", c), areas[c])] * (model.width > 1)
        yield ("recall", of), [(hits, actual[:, c])]
        if model.kind == "binary":
            yield ("specificity", of), [(~chosen[:, c] * (1 - actual[:, c]), 1 - actual[:, c])]
        yield ("precision", of), [(hits, 1.0 * chosen[:, c])]


def _cells(log_odds: Array, scale: Array) -> Array:
    distances = (np.arcsinh(log_odds) - scale[0]) / scale[1]
    return curves.cells_of(distances / (1 + np.abs(distances)))


def _step(cells: Array, limit: int) -> int:
    """The mean number of examples of `limit` people."""
    return max(1, math.ceil(limit * cells[0].sum() / max(1, cells[1].sum()) - 1e-3))


def _variance(gradient: Array, total: Array) -> float:
    people = total[1, 1]
    return max(0.0, float(gradient @ total[:-1] @ gradient)) * people / max(1, people - 1)


def _interval(name: str, value: float, error: float, people: int) -> Array:
    """On the scale of logarithms for errors, and of log-odds for shares; Wilson's if all people have the same share."""
    if name in ("rmse", "mae", "r2", "loss"):
        return value * np.exp(np.array([-1, 1]) * NORMAL_REACH * error / (value or 1))
    if error < 1e-7 or not 0 < value < 1:
        extra = NORMAL_REACH**2 / people
        reach = math.sqrt(extra * max(0, value * (1 - value)) + extra**2 / 4)
        return ((value + extra / 2 + np.array([-reach, reach])) / (1 + extra)).clip(0, 1)
    reach = NORMAL_REACH * error / (value * (1 - value))
    return curves.sigmoid(math.log(value / (1 - value)) + np.array([-reach, reach]))


def _reported(name: str, values: Array, unit: float) -> tuple[list[float], float]:
    """A metric and the ends of its interval from those of its ratio, and its derivative by the ratio."""
    if name == "rmse":
        return (unit * values**0.5).tolist(), unit / (2 * values[0] ** 0.5 or 1)
    if name == "r2":
        return (1 - values[[0, 2, 1]]).tolist(), -1
    slope = unit if name == "mae" else 1
    return (slope * values).tolist(), slope
