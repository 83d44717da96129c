"""The values of `murmur.shared`, as the header of a model's file has them."""

import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from .errors import OperatorError
from .recipes.privacy import Dp
from .run_kinds import SHARED

if TYPE_CHECKING:  # imports numpy
    from .algorithms import CustomAlgorithm

BY_COLUMN = "by_column"  # an option of the algorithm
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


def sums_by_column(algorithm: CustomAlgorithm | None) -> bool:
    """Return whether a round is of a run of values that sums only new columns, because its sites have changed."""
    return algorithm is not None and algorithm.name == SHARED and bool(algorithm.options.get(BY_COLUMN))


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
    except ValueError, TypeError, AttributeError:
        raise OperatorError("the shared values in the model's file are damaged").without_data() from None


def without_sums(text: str) -> str:
    """Return those of the values that sums can't give."""
    return format_values({name: value for name, value in parse_values(text).items() if not value.has_sums})


def value_names(text: str, *, is_pooled: bool) -> list[str]:
    """Return the names of the values from the sites' sums, or of those from a sample."""
    return [name for name, value in parse_values(text).items() if value.is_pooled == is_pooled]


def require_public_sample(text: str, dp: Dp) -> None:
    """Raise OperatorError if a run with differential privacy has values from a sample that may be private."""
    if dp.mode != "off" and not dp.public_sample:
        refuse_sample(text)


def refuse_sample(text: str) -> None:
    """Raise the error of `require_public_sample` if any value is from a sample."""
    if names := value_names(text, is_pooled=False):
        raise OperatorError(
            f"murmur.shared would take {', '.join(names)} from a sample, without noise, and epsilon doesn't cover "
            "that. If the sample is public, set dp.public_sample = true. Otherwise write the values into the code",
            key="dp.public_sample",
        )


def warnings_about_budget(text: str, dp: Dp) -> list[str]:
    """Return a warning if a run with differential privacy starts from values that exact sums have given."""
    names = value_names(text, is_pooled=True)
    if not names or dp.mode == "off":
        return []
    return [f"epsilon doesn't cover the shared values of an earlier run, which had no noise: {', '.join(names)}"]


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
