"""Reports a job's progress to the agent, and stops it between two batches on request."""

from collections.abc import Callable
from time import monotonic

from torch import Tensor

from murmur.protocol.messages import Device

from ..compute.devices import device_kind
from ..compute.ranks import Ranks, Vote
from ..task.job import Cancelled, JobProgress

REPORT_EVERY_S = 1.0
PROBES_EVERY_S = 5.0


def probe_counter(report: Callable[[JobProgress], None]) -> Callable[[], None]:
    """Return a function to call during the work before a job's first batch, which would otherwise look like a hang.

    It reports progress at most every PROBES_EVERY_S, with a step number that only counts these reports.
    """
    probes = 0
    reported_at = monotonic()

    def count() -> None:
        nonlocal probes, reported_at
        if monotonic() - reported_at >= PROBES_EVERY_S:
            probes += 1  # reports, not calls, whose number could be that of the site's files
            report(JobProgress(step=probes, steps=0, loss=0.0, examples_per_s=0.0))
            reported_at = monotonic()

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
        """Expect `steps` batches. Only rank 0 calls `report`, and only its answer from `stop` counts."""
        self.steps = steps
        self.step = 0
        self.device: Device = device_kind(ranks.device)
        self.first = 1  # the first batch of this process, which is always reported
        self.report = report if ranks.rank == 0 else None
        self.stop = Vote(ranks, stop or (lambda: False))
        self.reported_at = monotonic()
        # Sums since the last report.
        self.loss: Tensor | float = 0.0
        self.count = 0.0
        self.examples = 0

    def skip(self, batches: int) -> None:
        """Start after these batches, which an earlier process has completed."""
        self.step = batches
        self.first = batches + 1
        self.stop = Vote(self.stop.ranks, self.stop.condition, batches)

    def before_batch(self) -> None:
        """Raise Cancelled if the job should stop. Every rank raises it before the same batch."""
        if self.stop.decided(self.step + 1):
            raise Cancelled(f"stopped after {self.step} of {self.steps} batches")

    def after_batch(self, loss: Tensor, count: float, examples: int) -> None:
        """Count a batch, and report progress after the first and the last one, and every REPORT_EVERY_S between them.

        Args:
            loss: This rank's sum of the loss. It is read from the device only when it is reported.
            count: The denominator of that sum.
            examples: The size of the whole batch.
        """
        self.step += 1
        if self.report is None:
            return

        self.loss = self.loss + loss.detach()
        self.count = self.count + count
        self.examples += examples

        elapsed = monotonic() - self.reported_at
        if elapsed >= REPORT_EVERY_S or self.step in (self.first, self.steps):
            mean_loss = float(self.loss) / (self.count or 1)
            examples_per_s = self.examples / max(elapsed, 1e-9)
            self.report(
                JobProgress(
                    step=self.step, steps=self.steps, loss=mean_loss, examples_per_s=examples_per_s, device=self.device
                )
            )
            self.reported_at = monotonic()
            self.loss = 0.0
            self.count = 0.0
            self.examples = 0
