"""A trainer's reports. Besides those of steps, it says at any moment that its ranks work."""

from collections.abc import Callable

from murmur.engine.task.job import JobProgress


def only_steps(on_step: Callable[[JobProgress], object]) -> Callable[[JobProgress], None]:
    """Return a receiver of all reports that passes on those of a training's steps.

    Slow work before the first step, and a Flower app, count their reports instead, and name no number of steps.
    """

    def on_progress(progress: JobProgress) -> None:
        if progress.steps:
            on_step(progress)

    return on_progress
