"""Enforces a task's data contract before training."""

from typing import Any

from torch.utils.data import Dataset

from murmur.protocol.data_contract import refuse_data

from ..task.contract import contract_of
from ..task.task import Task
from .sources import Stream
from .summary import describe_rows, inspect_examples

MAX_CHECKED_EXAMPLES = (
    2000  # examples per split that are checked if they are loaded one by one; tensors are checked completely
)


def check_contract(task: Task, split: str, dataset: Dataset[Any] | None) -> None:
    """Raise ContractViolated unless the data of a split meets the task's contract, if it has one."""
    contract = contract_of(task)
    if contract is None or dataset is None:
        return

    violations = inspect_examples(dataset, MAX_CHECKED_EXAMPLES, contract).violations
    if isinstance(dataset, Stream):
        dataset.rewind()

    rows_by_rule = sorted(violations.items())
    refuse_data({f"{rule} ({split} data)": describe_rows(rows) if rows else "" for rule, rows in rows_by_rule})
