"""Pools names, counts, means and totals. Each result has the type of the site's own value."""

from collections import Counter
from importlib import import_module
from numbers import Integral
from typing import Any

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.protocol.site_errors import ONLY_DISTINCT_NAMES

from .encoding import is_instance
from .sums import Sums, count_names, plain_name


def pool_names(names: Any, occurrences: Any, sums: Sums) -> Any:
    """Return all sites' names, sorted. `occurrences` has this site's, once for each row."""
    counts = count_names(occurrences)
    (pooled,) = sums.names([{name: counts[name] for name in count_names(names)}])
    if not pooled and len(counts) > 1 and max(counts.values()) == 1:
        raise OperatorError(ONLY_DISTINCT_NAMES).without_data()
    sums.require_rows(has_rows=bool(pooled), some_are_withheld=False)
    if isinstance(names, list | tuple | set | frozenset):
        return type(names)(pooled)
    has_texts = any(isinstance(name, str) for name in pooled)
    return like(names, np.array(pooled, object if has_texts else None))


def pool_counter(counter: Counter[Any], sums: Sums) -> Counter[Any]:
    if not all(isinstance(count, Integral) for count in counter.values()):
        raise OperatorError("murmur.shared needs a Counter of whole numbers").without_data()
    return sums.counts([{plain_name(name): count for name, count in counter.items()}])[0]


def pool_derived(value: Any, sums: Sums) -> Any:
    """Return a value that all sites have computed alike. The header of any sum shows whether they have."""
    sums.add_sizes([1])
    return value


def pool_numbers(value: Any, rows: Any, sums: Sums, *, is_mean: bool) -> Any:
    """Return the mean or the sum over all sites' rows, from that over this site's. A NaN counts as no rows."""
    own = as_array(value)
    numbers = own.astype(np.float64).ravel()
    counts = np.broadcast_to(as_array(rows), own.shape).ravel()
    is_withheld = np.array([count > 0 and not sums.is_group(count) for count in counts], bool)
    weights = np.where(np.isnan(numbers) | is_withheld, 0.0, counts if is_mean else counts > 0)
    weighted = np.where(weights > 0, numbers, 0) * weights

    withholding_sites, *totals = sums.totals([bool(is_withheld.any()), *weighted.tolist(), *weights.tolist()])
    pooled, all_weights = np.array([*map(float, totals)]).reshape(2, -1)
    sums.require_rows(bool(all_weights.any()), withholding_sites > 0)
    if is_mean:
        pooled = pooled / np.where(all_weights > 0, all_weights, np.nan)
    keeps_dtype = own.dtype.kind == "f" or (own.dtype == np.int64 and not is_mean)
    return like(value, pooled.reshape(own.shape).astype(own.dtype if keeps_dtype else np.float64))


def as_array(value: Any) -> Any:
    return value.numpy(force=True) if is_instance(value, "torch", "Tensor") else np.asarray(value)


def like(own: Any, array: Any) -> Any:
    if is_instance(own, "torch", "Tensor"):
        return import_module("torch").from_numpy(array)
    if is_instance(own, "pandas", "Series"):
        return type(own)(array, own.index)
    if isinstance(own, tuple):
        return tuple(array.tolist())
    return array.tolist() if isinstance(own, list) or np.isscalar(own) else array
