"""Finds the columns in which a site is far from all sites together, as with another order or another unit.

It needs no further sum: a site has its own fit of a scaler, and the shared one.
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from murmur.protocol.script_warnings import Warn

from ..task.check_result import CheckResult, warning
from .columns import Floats

OWN_SDS = 2.0  # from this distance on, almost all of a site's rows are on one side of the common centre
POOLED_SDS = 0.8  # only sites on the smaller side are this far away, so the others don't warn
MOST_NAMED = 3


class Spread(NamedTuple):
    """Where the values of each column are, with the columns' names if they have any."""

    centre_C: Floats
    sd_C: Floats
    names: Sequence[Any] = ()


def spreads_of(estimator: Any, names: Sequence[Any] = ()) -> Iterator[Spread]:
    """Yield what the fitted scalers in an estimator know of their columns."""
    fields = vars(estimator)
    names = [*fields.get("feature_names_in_", names)]
    for _, step in fields.get("steps", ()):
        if hasattr(step, "fit"):
            names = [*vars(step).get("feature_names_in_", names)]  # an imputer passes on an array
            yield from spreads_of(step, names)
    for _, part, _ in fields.get("transformers_", ()):
        if hasattr(part, "fit"):
            yield from spreads_of(part)

    if fields.get("mean_") is not None and fields.get("var_") is not None:
        yield Spread(estimator.mean_, np.sqrt(estimator.var_), names)
    elif fields.get("center_") is not None and fields.get("scale_") is not None:
        yield Spread(estimator.center_, estimator.scale_, names)
    elif "data_range_" in fields:
        range_C = np.where(estimator.data_range_ > 0, estimator.data_range_, np.nan)  # a site may have one code only
        yield Spread(estimator.data_min_ + range_C / 2, range_C / 4, names)


def odd_columns(value: str, own: Spread, shared: Spread) -> Iterator[CheckResult]:
    """Yield a warning if any column of the shared `value` is odd at this site."""
    if own.centre_C.shape != shared.centre_C.shape:  # it follows an encoder, whose own fit had other categories
        return
    distance_C = np.abs(own.centre_C - shared.centre_C)
    is_far_C = (distance_C > OWN_SDS * own.sd_C) & (distance_C > POOLED_SDS * shared.sd_C)
    is_equal_C = np.isclose(own.centre_C, shared.centre_C, rtol=1e-3)
    places = np.flatnonzero(is_far_C & ~is_equal_C & ~(_is_share(own) & _is_share(shared)))
    if not len(places):
        return

    has_names = len(own.names) == len(distance_C)
    columns = [
        f"column {repr(own.names[place]) if has_names else place + 1} is around {own.centre_C[place]:.3g} here, and "
        f"around {shared.centre_C[place]:.3g} at all sites together"
        for place in places[:MOST_NAMED]
    ]
    if len(places) > MOST_NAMED:
        columns.append(f"{len(places) - MOST_NAMED} more columns differ as much")
    remedy = "check the order of the columns, their units and the codes for missing values, unless this is expected"
    yield warning(Warn.ODD_COLUMN, said=f"in the data of {value}, {'; '.join(columns)}", todo=remedy)


def _is_share(spread: Spread) -> Any:
    """Return which columns may have only 0 and 1. A site may well have no woman, or only women."""
    return (spread.centre_C >= 0) & (spread.centre_C <= 1)
