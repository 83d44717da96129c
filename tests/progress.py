"""A trainer's reports. Besides those of steps, it says at any moment that its ranks work."""

from collections.abc import Callable

from murmur.engine.task.job import JobProgress


def only_steps(on_step: Callable[[JobProgress], object]) -> Callable[[JobProgress], None]:
    """Return a receiver of all reports that passes on those with a step."""

    def on_progress(progress: JobProgress) -> None:
        if progress.step or progress.steps:
            on_step(progress)

    return on_progress
