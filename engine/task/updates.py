"""Converts a trainer's result for delivery: weight, metrics, and the update's numbers in file order.

D = elements of all floating-point tensors, I = elements of all integer tensors
"""

import math
import os
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np

from murmur.privacy.dp.mechanisms import check_model, clip_factor, l2_norm
from murmur.privacy.fixed_point import with_positions
from murmur.protocol.errors import BadUpdate
from murmur.protocol.messages import INVERSE_STEPS, LOCAL_STEPS, TRAIN_LOSS, Assignment, Kind, Total
from murmur.protocol.metrics import VALIDATION, Totals
from murmur.protocol.open_metrics import OPEN_METRICS, in_places
from murmur.protocol.reasons import Why
from murmur.protocol.tensors import DTYPES, FLOATS, Layout, check_file, map_file, write_chunks

from .job import HeldUpdate, Result, Update

# Elements read at a time. The file is not memory-mapped, because mapped pages would count as the process's memory.
_PIECE_ELEMENTS = 1 << 18
_LOSSES = (TRAIN_LOSS, "loss", VALIDATION + "loss")  # the metrics that the criterion computes


def weight_of(assignment: Assignment, result: Result) -> int:
    """Return the update's weight in the sum. It is 0 if the site only evaluated."""
    if assignment.kind is Kind.EVALUATE or result.only_measured:
        return 0
    return weight_for(assignment, result.examples)


def weight_for(assignment: Assignment, examples: int) -> int:
    """Return the weight of an update that was trained on this many examples."""
    return 1 if assignment.weighting == "uniform" else min(examples, assignment.max_weight)


def metrics_of(assignment: Assignment, result: Result) -> dict[str, Total]:
    """Return the result's metrics that the assignment requests, each as a sum and a count.

    If the method needs it, the effective number of local steps is added as the metric `LOCAL_STEPS`.

    Raises:
        BadUpdate: A metric is not finite, or its count is negative.
    """
    available = dict(result.metrics)
    if assignment.method.divides_by_steps and (result.effective_steps or result.any_update is not None):
        weight = weight_of(assignment, result)
        steps = result.effective_steps  # 0 if fp16 has overflowed in each
        available[LOCAL_STEPS] = (weight * steps, weight)
        available[INVERSE_STEPS] = (weight / steps if steps else 0.0, weight)

    if assignment.open_metrics:
        check_metrics(result.metrics)
        available |= in_places(result.metrics, assignment.metrics)
    available.pop(OPEN_METRICS, None)

    reported = {name: available[name] for name in assignment.reported_metrics if name in available}
    check_metrics(reported)
    return {name: Total(sum=total, count=count) for name, (total, count) in reported.items()}


def check_metrics(metrics: Totals) -> None:
    """Raise BadUpdate if a sum or count is not finite, or a count is negative.

    Losses come first, because whatever makes a loss NaN usually spoils the task's metrics as well.
    """
    for name in _LOSSES:
        if name in metrics and not math.isfinite(metrics[name][0]):
            raise BadUpdate(Why.LOSS_NOT_FINITE(name=name), metric=name)

    for name, (total, count) in metrics.items():
        if not (math.isfinite(total) and math.isfinite(count) and count >= 0):
            raise BadUpdate(Why.METRIC_INVALID(name=name, total=f"{total}", count=f"{count}"), metric=name)


def check_update(update: Path, layout: Layout) -> None:
    """Raise BadUpdate unless the file is an update to a model of this layout with only finite numbers."""
    for position, values in with_positions(float_pieces(update, layout)):
        largest_magnitude(values, position, layout)


def largest_magnitude(values: np.ndarray[Any, Any], position: int, layout: Layout) -> float:
    """Return that of a piece, which starts at this position of an update. Raise BadUpdate if it is not finite."""
    largest = max(-values.min(), values.max())  # NaN if any value is
    if math.isfinite(largest):
        return float(largest)

    element = position + int(np.argmin(np.isfinite(values)))
    value = values[element - position]
    raise BadUpdate(Why.UPDATE_NOT_FINITE(n=element, value=f"{value}", name=_tensor_at(layout, element)))


def _tensor_at(layout: Layout, element: int) -> str:
    """Return the name of the tensor that holds this element of the update's floating-point values."""
    for spec in layout.update().tensors:
        if spec.dtype in FLOATS:
            if element < spec.numel:
                return spec.name
            element -= spec.numel
    raise AssertionError(f"element {element} is beyond the end of the update")


def float_pieces(update: Update, layout: Layout) -> Iterator[np.ndarray[Any, Any]]:
    """Yield the update's floating-point values in flat pieces, D elements in total, in file order.

    Raises:
        BadUpdate: The file is not an update to a model with this layout.
    """
    if isinstance(update, Path):
        return _read_float_pieces(update, layout.update())
    return (values for values in update.values() if values.dtype.kind == "f" and len(values))


def _read_float_pieces(update: Path, update_layout: Layout) -> Iterator[np.ndarray[Any, Any]]:
    check_file(update, update_layout)
    with update.open("rb", buffering=0) as file:
        file.seek(len(update_layout.header()))
        # Tensors with one dtype are consecutive.
        for dtype, specs in groupby(update_layout.tensors, lambda spec: spec.dtype):
            remaining = sum(spec.numel for spec in specs)
            if dtype not in FLOATS:
                file.seek(remaining * DTYPES[dtype].itemsize, os.SEEK_CUR)
                continue
            while remaining:
                values = np.fromfile(file, DTYPES[dtype], min(_PIECE_ELEMENTS, remaining))
                if not len(values):
                    raise BadUpdate(f"the update ends {remaining} elements too early")
                yield values
                remaining -= len(values)


def weighted_integers(update: Update, layout: Layout, weight: int) -> np.ndarray[Any, Any]:
    """Return the update's integer tensors times the weight, as (I,) int64 in file order.

    Raises:
        BadUpdate: The file is not an update to a model with this layout, or a product does not fit 64 bits.
    """
    update_layout = layout.update()
    if isinstance(update, Path):
        check_file(update, update_layout)
        arrays = map_file(update, update_layout)
    else:
        arrays = update
    flat = [arrays[spec.name].reshape(-1) for spec in update_layout.tensors if spec.dtype not in FLOATS]
    values_I = np.concatenate(flat) if flat else np.zeros(0, np.int64)

    if weight and len(values_I):
        limit = ((1 << 63) - 1) // weight
        overflows = (values_I > limit) | (values_I < -limit)
        if overflows.any():
            element = int(np.argmax(overflows))
            raise BadUpdate(f"integer element {element} of the update is too large for its weight")
    return values_I * np.int64(weight)


def clip_update(update: Path, layout: Layout, clip_norm: float, out: Path) -> None:
    """Write the update to `out`, scaled down to an L2 norm of at most `clip_norm` over all of its values.

    Raises:
        OperatorError: The model with this layout sends other tensors than trained parameters.
    """
    check_model(layout)
    factor = clip_factor(l2_norm(float_pieces(update, layout)), clip_norm)
    clipped = (_scaled(piece, factor).data.cast("B") for piece in float_pieces(update, layout))
    with out.open("wb") as file:
        write_chunks(file, layout.update(), clipped)


def clip_held_update(update: HeldUpdate, layout: Layout, clip_norm: float) -> tuple[HeldUpdate, float]:
    """Return an update as `clip_update` would write it, and its norm after that."""
    check_model(layout)
    norm = l2_norm(update.values())
    factor = clip_factor(norm, clip_norm)
    if factor == 1:
        return update, norm
    return {name: _scaled(values, factor) for name, values in update.items()}, norm * factor


def _scaled(values: np.ndarray[Any, Any], factor: float) -> np.ndarray[Any, Any]:
    """Return the values times a factor, computed in float64 and rounded once."""
    return np.multiply(values, factor, dtype=np.float64, out=np.empty_like(values), casting="same_kind")
