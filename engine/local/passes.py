"""How much a site of `auto` trains in a round. `protocol/recipes/pace.py` has the rule."""

from collections.abc import Iterable

from torch import Tensor

from murmur.protocol.recipes.pace import Pace
from murmur.protocol.tensors import read_layout

from ..model.tensor_file import TensorFile
from ..task.job import Job


def pace_of(job: Job) -> Pace | None:
    """Return what decides the length of a job's epochs; None unless its method repeats the data."""
    if not job.method.repeats_data:
        return None
    timetable = job.timetable
    return Pace(
        pooled_examples=job.pooled_examples, rounds_per_epoch=timetable.rounds_per_epoch, is_final=timetable.is_final
    )


def count_batches_once(tensors: Iterable[tuple[str, Tensor]], job: Job, passes: float) -> None:
    """Give BatchNorm's counters the values of one pass. Sums with changing passes would show the sites' sizes."""
    if passes == 1:
        return
    version = TensorFile(job.model, read_layout(job.model))
    for name, counter in tensors:
        if name.endswith("num_batches_tracked") and name in version:
            before = int(version[name])
            counter.fill_(before + round((int(counter) - before) / passes))
