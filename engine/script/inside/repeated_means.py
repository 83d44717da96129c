"""Withholds a reported mean that is too high, because the script has divided the sum of several passes by one."""

import math
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

from torch.utils.data import Dataset

from ...task.check_result import Report, yellow
from .long_loaders import LongLoaders
from .patches import Patch

_REMEDY = "report a pair (sum, count), with the examples that the loop has counted"


def may_be_of_training(metric: str) -> bool:
    return not any(word in metric.lower() for word in ("val", "test"))


class RepeatedMeans:
    """Notices whether a script takes the size of its training data after an epoch's training.

    All sites decide alike, because they run the same code. Otherwise a sum could be one site's value.
    """

    def __init__(self, dataset: object, loaders: LongLoaders, findings: Report) -> None:
        self._dataset = dataset
        self._loaders = loaders
        self._findings = findings
        self._has_read_size = False

    def watching(self) -> ExitStack:
        """Return a context for the rest of an epoch."""
        self._has_read_size = False
        patches = ExitStack()
        if isinstance(self._dataset, Dataset) and hasattr(self._dataset, "__len__"):
            patches.enter_context(Patch.DATASET_LEN.replaced_by(self._length, type(self._dataset)))
        return patches

    def without_wrong_means(self, reported: Mapping[str, Any], *, has_kept_size: bool) -> dict[str, Any]:
        """Return the reports, with NaN for those that are withheld. If it `has_kept_size`, a variable has that."""
        means = [name for name, value in reported.items() if not isinstance(value, tuple) and may_be_of_training(name)]
        wrong = [name for name in means if self._has_read_size or (has_kept_size and "train" in name.lower())]
        if wrong:
            problem = (
                f"with auto, an epoch has several passes, and the script seems to divide {', '.join(wrong)} by the "
                "data set's length, so the run doesn't show that"
            )
            self._findings.add(yellow("metrics", problem, _REMEDY))
        elif means and has_kept_size:
            problem = (
                f"with auto, an epoch has several passes, so {', '.join(means)} is too high if the script divides a "
                "sum over its training batches by the data set's length"
            )
            self._findings.add(yellow("metrics", problem, _REMEDY))
        return {**reported, **dict.fromkeys(wrong, math.nan)}

    def _length(self, length: Callable[[object], int], dataset: object) -> int:
        self._has_read_size |= dataset is self._dataset and self._loaders.is_after_repeated_loop
        return length(dataset)
