"""A task's data contract, which every site's data is checked against."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from murmur.protocol.errors import OperatorError

Shape = tuple[int | None, ...]


@dataclass(frozen=True, kw_only=True)
class Contract:
    """Requirements for a task's data. Set it as the task's attribute `contract`. Missing fields are not checked.

    Attributes:
        columns: Names of the input's last dimension, in order. They are compared with the data set's `columns`.
        classes: Names of the classes 0, 1, … They are compared with the data set's `classes`.
        input_shape: The shape of one input; () for a number, None for a dimension that varies.
        input_dtype: A torch dtype, for example "float32".
        target_shape: The same for one target.
        target_dtype: The same for targets.
        labels: All allowed targets.
        ranges: Smallest and largest value by column, or of the whole "input" or "target"; None for no limit.
    """

    columns: tuple[str, ...] = ()
    classes: tuple[str, ...] = ()
    input_shape: Shape | None = None
    input_dtype: str = ""
    target_shape: Shape | None = None
    target_dtype: str = ""
    labels: tuple[Any, ...] = ()
    ranges: Mapping[str, tuple[float | None, float | None]] = field(
        default_factory=dict[str, tuple[float | None, float | None]]
    )

    def __post_init__(self) -> None:
        for name, bounds in self.ranges.items():
            if name not in (*self.columns, "input", "target"):
                raise OperatorError(f"the contract has a range for {name!r}, which is not one of its columns")
            if len(bounds) != 2:
                raise OperatorError(f"the contract's range of {name!r} is {bounds!r}: a pair (low, high) is needed")


def contract_of(task: Any) -> Contract | None:
    """Return a task's contract, given as a `Contract` or a dict, or None; raise OperatorError if it is invalid."""
    declared: Any = getattr(task, "contract", None)
    if declared is None or isinstance(declared, Contract):
        return declared
    if not isinstance(declared, Mapping):
        raise OperatorError(
            f"the task's contract is a {type(declared).__name__}: a murmur.Contract is needed"
        ).without_data()

    field_names = Contract.__dataclass_fields__
    if unknown := sorted(map(str, set(declared) - set(field_names))):
        raise OperatorError(
            f"the task's contract has {unknown[0]!r}; a contract has {', '.join(field_names)}"
        ).without_data()
    return Contract(**declared)
