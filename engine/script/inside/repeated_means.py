"""Withholds a reported mean that is too high, because the script has divided the sum of several passes by one."""

import math
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

from torch.utils.data import Dataset

from murmur.protocol.script_warnings import Warn

from ...task.check_result import Report, warning
from .long_loaders import LongLoaders
from .patches import Patch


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
        of_training = [name for name in means if "train" in name.lower() or "loss" in name.lower()]
        wrong = means if self._has_read_size else of_training if has_kept_size else []
        if wrong:
            self._findings.add(warning(Warn.WITHHELD_MEAN))
        return {**reported, **dict.fromkeys(wrong, math.nan)}

    def _length(self, length: Callable[[object], int], dataset: object) -> int:
        self._has_read_size |= dataset is self._dataset and self._loaders.is_after_repeated_loop
        return length(dataset)
