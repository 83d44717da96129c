"""Turns what a script has measured into the sums and counts that sites add."""

import math
import re
from collections.abc import Mapping
from typing import Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.metrics import Totals


def metric_name(name: object) -> str:
    """Return the name that a recipe can have for a script's metric, such as "val_acc" for "Val/Acc"."""
    return re.sub(r"[^a-z0-9_-]+", "_", str(name).lower()).strip("_-")


def totals_of(metrics: Mapping[Any, Any], examples: int) -> Totals:
    """Return a sum and a count for each metric. A single number counts `examples` times, unless it is not finite.

    Raises:
        OperatorError: A value is neither a number nor a pair, or a metric would lose its name.
    """
    totals = Totals()
    for name, value in metrics.items():
        try:
            total, count = value if isinstance(value, tuple) else (_number(value) * examples, examples)
            pair = (_number(total), _number(count))
        except TypeError, ValueError, RuntimeError:
            raise OperatorError(
                f"the script's metric {name!r} is a {type(value).__name__}: report a number, or a pair (sum, count)"
            ) from None
        is_finite = all(map(math.isfinite, pair))  # unlike the AUC at a site with one class
        if not is_finite:
            pair = (0.0, 0.0)

        short_name = metric_name(name)
        if not short_name or totals.setdefault(short_name, pair) != pair:
            raise OperatorError(
                f"the script's metric {name!r} becomes {short_name!r}, which doesn't tell it from others: "
                "name metrics with a to z, digits, - and _"
            )
    return totals


def _number(value: Any) -> float:
    return float(value.item() if hasattr(value, "item") else value)
