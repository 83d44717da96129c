"""Finds the largest micro-batch that fits memory, for `train.micro_batch = "auto"`. Imports no torch."""

import logging
from dataclasses import replace

from .job import Job

log = logging.getLogger(__name__)


class MicroBatchSize:
    """A size that is halved when memory runs out, also for later jobs.

    The initial size is a process's whole part of a batch. After an error, the caller runs the job again from its start,
    so the result is the same as if the smaller number had been set.
    """

    def __init__(self) -> None:
        self.size = 0  # 0: memory has never run out

    def fit(self, job: Job, world: int) -> Job:
        """Return the job with a number instead of "auto", for `world` processes that share its batches."""
        if job.train.micro_batch != "auto":
            return job
        share = -(-job.train.batch_size // world)  # a process's part of a batch, rounded up
        size = min(self.size or share, share)
        return replace(job, train=job.train.model_copy(update={"micro_batch": size}))

    def shrink(self, job: Job, world: int) -> bool:
        """Halve the size after a job ran out of memory. Return False if its size is fixed or can't get smaller."""
        previous = self.fit(job, world).train.micro_batch
        if job.train.micro_batch != "auto" or previous == "auto" or previous < 2:
            return False
        self.size = previous // 2
        log.warning(
            "out of memory, restarting the job with smaller micro-batches",
            extra={"was": previous, "micro_batch": self.size},
        )
        return True
