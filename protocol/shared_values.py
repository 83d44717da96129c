"""The values of `murmur.shared`, as the header of a model's file has them."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from .errors import OperatorError

ONNX_KEY = "murmur.shared"  # in the metadata of an export
MAX_BYTES = 6 << 20  # of their JSON, which may double in a header
_NO_SUMS = (
    "Murmur can't pool such a value. For names, write murmur.shared(sorted(set(labels))) in one expression; "
    "docs/shared-values.md has the other forms"
)
NOT_IN_BUDGET = "the privacy budget would not count the sites' sums"


class SharedValue(NamedTuple):
    """One value.

    Attributes:
        encoded: The value itself, or an estimator's class, settings and fit.
        has_sums: Whether sums over the sites can give such a value.
        is_pooled: Whether they have. Otherwise it comes from the data of whoever started the run.
        notes: How it differs from the value of the pooled data.
    """

    encoded: Any
    is_estimator: bool
    has_sums: bool
    is_pooled: bool
    notes: list[str]


def format_values(values: Mapping[str, SharedValue]) -> str:
    """Return values as JSON, or "" if there are none."""
    by_name = {name: value._asdict() for name, value in values.items()}
    text = json.dumps(by_name, separators=(",", ":"), sort_keys=True) if values else ""
    if len(text) > MAX_BYTES:
        raise OperatorError(
            f"the values of murmur.shared have more than {MAX_BYTES >> 20} MB: share a smaller vocabulary or array"
        ).without_data()
    return text


def parse_values(text: str) -> dict[str, SharedValue]:
    try:
        return {name: SharedValue(**fields) for name, fields in json.loads(text or "{}").items()}
    except (ValueError, TypeError, AttributeError):
        raise OperatorError("the shared values in the model's file are damaged").without_data() from None


def without_sums(text: str) -> str:
    """Return those of the values that sums can't give."""
    return format_values({name: value for name, value in parse_values(text).items() if not value.has_sums})


def describe_values(text: str, sample: str, why_no_sums: str = "") -> tuple[list[str], list[str]]:
    """Return notes on the values from all sites, and warnings about those that come from `sample` alone.

    `why_no_sums` is empty if that makes no difference, because the sample has all data.
    """
    values = parse_values(text)
    pooled = [name for name, value in values.items() if value.is_pooled]
    notes = [f"Computed from all sites' sums: {', '.join(pooled)}."] if pooled else []
    notes += [f"{name}: {note}." for name in pooled for note in values[name].notes]

    reasons = {True: why_no_sums, False: _NO_SUMS}
    warnings: list[str] = []
    for has_sums, reason in reasons.items():
        names = [name for name, value in values.items() if not value.is_pooled and value.has_sums == has_sums]
        if names and reason:
            warnings.append(f"all sites and the model's file get {', '.join(names)} from {sample}, because {reason}")
    return notes, warnings
