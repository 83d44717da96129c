"""Pools an argument such as `x.std(0)` or `np.median(ages)`, from the data that it was computed of."""

import math
from typing import Any, NamedTuple

import numpy as np

from .columns import Floats
from .encoding import is_instance
from .plain_values import as_array, like
from .sums import Sums

MOMENTS = ("mean", "std", "var")
FUNCTIONS = (*MOMENTS, "median", "quantile", "percentile", "min", "max")
_OPTIONS = {"axis", "dim", "keepdim", "keepdims", "numeric_only", "q", "ddof", "correction", "unbiased"}


class Statistic(NamedTuple):
    """A statistic over a site's rows.

    Attributes:
        table: Its data, with one column for each of its numbers.
        data: The site's rows. Each may be many rows of the table, as the pixels of an image are.
        share: Of a quantile.
        ddof: Of a variance.
    """

    function: str
    table: Floats
    data: Floats
    share: float
    ddof: int

    @staticmethod
    def of(value: Any, function: str, data: Any, arguments: list[Any], options: dict[str, Any]) -> Statistic | None:
        """Describe the call that has returned `value`. Return None unless it is surely a statistic over rows."""
        positional = ("q", "axis") if function in ("quantile", "percentile") else ("axis",)
        options = dict(zip(positional, arguments, strict=False)) | options
        has_known_options = len(arguments) <= len(positional) and options.keys() <= _OPTIONS
        if not has_known_options or isinstance(value, tuple) or np.ndim(options.get("q", 0)):
            return None

        if hasattr(data, "columns") and hasattr(value, "iloc") and options.setdefault("axis", 0) == 0:
            data = data[value.index]
        try:
            is_pandas = hasattr(data, "iloc")  # whose nullable columns have another mark for gaps
            array = data.to_numpy(np.float64, na_value=np.nan) if is_pandas else as_array(data).astype(np.float64)
        except TypeError, ValueError:
            return None
        axis = options.get("axis", options.get("dim"))
        axes = [*range(array.ndim)] if axis is None else (np.atleast_1d(axis) % array.ndim).tolist()
        cells = math.prod(array.shape[place] for place in axes)
        if 0 not in axes or (function not in MOMENTS and cells != len(array)):  # one image may have all the extremes
            return None

        table = np.moveaxis(array, axes, range(len(axes))).reshape(cells, as_array(value).size)
        share = options.get("q", 0.5) / (100 if function == "percentile" else 1)
        usual_ddof = is_pandas or is_instance(data, "torch", "Tensor")
        ddof = next((options[name] for name in ("ddof", "correction", "unbiased") if name in options), usual_ddof)
        return Statistic(function, table, array, share, int(ddof))

    def pool(self, value: Any, sums: Sums) -> Any:
        """Return the statistic of all sites' rows, with the type and the shape of the site's own `value`."""
        own = as_array(value)
        numbers = self._numbers(sums).reshape(own.shape)
        if own.dtype.kind == "f" or (self.function in ("min", "max") and not (numbers % 1).any()):
            numbers = numbers.astype(own.dtype)
        return like(value, numbers)

    def _numbers(self, sums: Sums) -> Floats:
        table = self.table if sums.is_group(len(self.data)) else self.table[:1]  # which is withheld too
        if self.function in ("min", "max"):
            low, high = sums.extremes(table)
            return low if self.function == "min" else high
        if self.function not in MOMENTS:
            return sums.quantiles(table, [self.share])[0]

        count, mean, sd = sums.moments(table)
        variance = sd**2 * count / np.maximum(1, count - self.ddof)
        return {"mean": mean, "var": variance, "std": np.sqrt(variance)}[self.function]
