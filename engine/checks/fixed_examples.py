"""A few examples that are the same each time they are read, for checks that compare two passes."""

from copy import deepcopy
from typing import Any

from torch.utils.data import Dataset

from ..compute.devices import CPU
from ..compute.randomness import seeded
from ..compute.trees import clone_tensors
from ..data.sources import Sets, Stream, as_tensors, spread_rows


def fixed_examples(dataset: Dataset[Any], count: int) -> Dataset[Any]:
    """Read up to `count` examples once, so that random transforms and a stream's position make no difference.

    Tensors, and several data sets with their names, are returned as they are.
    """
    if isinstance(dataset, Sets) or as_tensors(dataset) is not None:
        return dataset
    if isinstance(dataset, Stream):
        dataset.rewind()
    with seeded(seed=0, device=CPU):
        # `deepcopy` alone would copy all of a tensor of which an example has one row.
        return _Copies([clone_tensors(dataset[row]) for row in spread_rows(dataset, count)[0].tolist()])


class _Copies(Dataset[Any]):
    """Examples that are copied for each reading, because `collate` may change them."""

    def __init__(self, examples: list[Any]) -> None:
        self._examples = examples

    def __len__(self) -> int:
        return len(self._examples)

    def __getitem__(self, row: int) -> Any:
        return deepcopy(self._examples[row])
