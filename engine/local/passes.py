"""How much a site of `auto` trains in a round. `protocol/recipes/pace.py` has the rule."""

from __future__ import annotations

from collections.abc import Iterable

from torch import Tensor

from murmur.protocol.controls import POOLED_EXAMPLES
from murmur.protocol.recipes.pace import EpochPlan, Loader, Pace, rounded_examples
from murmur.protocol.tensors import read_layout

from ..model.tensor_file import TensorFile
from ..task.job import Job
from .correction import read_controls_file


def plan_epoch(job: Job, loader: Loader) -> EpochPlan:
    """Return the batches of a job's epoch, and which of them the job trains."""
    # The server has rounded it too. With an exact number, it could change one site's sum by a single step.
    pooled_examples = rounded_examples(int(read_controls_file(job)[POOLED_EXAMPLES])) if job.controls else 0
    return Pace(train=job.train, rounds=job.rounds, loader=loader, pooled_examples=pooled_examples).plan(job.round)


def count_batches_once(tensors: Iterable[tuple[str, Tensor]], job: Job, passes: float) -> None:
    """Give BatchNorm's counters the values of one pass. Sums with changing passes would show the sites' sizes."""
    if passes == 1:
        return
    version = TensorFile(job.model, read_layout(job.model))
    for name, counter in tensors:
        if name.endswith("num_batches_tracked") and name in version:
            before = int(version[name])
            counter.fill_(before + round((int(counter) - before) / passes))
