"""Reports progress of training in foreign code, by counting the steps of torch's optimizers."""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from time import monotonic
from typing import Any

from ..task.job import Cancelled, JobProgress

REPORT_EVERY_S = 1.0


class StepWatch:
    """Counts the steps of torch's optimizers, reports them at most once a second, and stops the training on request.

    It reports the number of reports, because the number of steps would reveal the number of examples. The total is
    unknown, so `JobProgress.steps` is 0.
    """

    def __init__(self, report: Callable[[JobProgress], None] | None, stop: Callable[[], bool] | None) -> None:
        self.steps = 0
        self._report_count = 0
        self._report = report
        self._stop = stop
        self._reported_at = 0.0

    def check_in(self) -> None:
        """Report progress if that is due. Raises Cancelled if the job must stop."""
        if self._stop is not None and self._stop():
            raise Cancelled(f"stopped after {self.steps} of the app's steps")
        if self._report is not None and monotonic() - self._reported_at >= REPORT_EVERY_S:
            self._report_count += 1
            self._reported_at = monotonic()
            self._report(JobProgress(step=self._report_count, steps=0, loss=0.0, examples_per_s=0.0))

    def after_step(self, *_: Any) -> None:
        self.steps += 1
        self.check_in()


@contextmanager
def watch_steps(report: Callable[[JobProgress], None] | None, stop: Callable[[], bool] | None) -> Generator[StepWatch]:
    """Watch the steps of all of torch's optimizers inside the block."""
    from torch.optim.optimizer import register_optimizer_step_post_hook

    watch = StepWatch(report, stop)
    watch.check_in()
    hook = register_optimizer_step_post_hook(watch.after_step)
    try:
        yield watch
    finally:
        hook.remove()
