"""Reports a job's progress to the agent, and stops it between two batches on request."""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic

from torch import Tensor

from ..job import Cancelled, JobProgress
from .parallel.ranks import Ranks, Vote

REPORT_EVERY_S = 1.0
PROBES_EVERY_S = 5.0


def probe_counter(report: Callable[[JobProgress], None]) -> Callable[[], None]:
    """A function that reports the work before a job's first batch, which would otherwise look like a hang."""
    probes, told_at = 0, monotonic()

    def count() -> None:
        nonlocal probes, told_at
        if monotonic() - told_at >= PROBES_EVERY_S:
            probes += 1  # reports, not calls, whose number could be that of the site's files
            report(JobProgress(step=probes, steps=0, loss=0.0, examples_per_s=0.0))
            told_at = monotonic()

    return count


class Watch:
    """Counts the batches of a job, reports them regularly, and lets the job be stopped between two of them."""

    def __init__(
        self,
        ranks: Ranks,
        steps: int,
        report: Callable[[JobProgress], None] | None = None,
        stop: Callable[[], bool] | None = None,
    ) -> None:
        self.steps = steps
        self.step = 0
        self.first = 1
        self.report = report if ranks.rank == 0 else None
        self.stop = Vote(ranks, stop or (lambda: False))
        self.told_at = monotonic()
        self.loss: Tensor | float = 0.0
        self.count = 0.0
        self.examples = 0

    def skip(self, batches: int) -> None:
        """Start after these batches, which an earlier process has completed."""
        self.step = batches
        self.first = batches + 1
        self.stop = Vote(self.stop.ranks, self.stop.wished, batches)

    def before_batch(self) -> None:
        """Raises Cancelled on every rank before the same batch."""
        if self.stop.decided(self.step + 1):
            raise Cancelled(f"stopped after {self.step} of {self.steps} batches")

    def after_batch(self, loss: Tensor, count: float, examples: int) -> None:
        """loss, count: of this rank; read from the device only when they are reported."""
        self.step += 1
        if self.report is None:
            return
        self.loss, self.count, self.examples = self.loss + loss.detach(), self.count + count, self.examples + examples
        elapsed = monotonic() - self.told_at
        if elapsed >= REPORT_EVERY_S or self.step in (self.first, self.steps):
            mean = float(self.loss) / (self.count or 1)
            pace = self.examples / max(elapsed, 1e-9)
            self.report(JobProgress(step=self.step, steps=self.steps, loss=mean, examples_per_s=pace))
            self.told_at = monotonic()
            self.loss = 0.0
            self.count = 0.0
            self.examples = 0
