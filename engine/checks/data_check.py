"""Checks a site's data, and whether its batches are those that the user has asked for."""

from collections.abc import Iterator

from ..data.sampling_weights import sampling_weights_of
from ..task.check_result import CheckResult, yellow
from ..task.task import optional
from .task_trial import TaskTrial


def check_data(trial: TaskTrial) -> tuple[CheckResult, ...]:
    return trial.session.loaded.review.warnings


def lacks_full_batch(trial: TaskTrial) -> bool:
    if not trial.trains or not trial.job.train.drop_last:
        return False
    return not trial.session.loaded.sampler_for(trial.job, trial.dataset).fills_a_batch


def check_full_batches(trial: TaskTrial) -> Iterator[CheckResult]:
    problem = "a data set has fewer training examples than a batch, so train.drop_last keeps its one smaller batch"
    yield yellow("data train", problem, "lower the batch size if all batches must be full")


def check_sampling_weights(trial: TaskTrial) -> Iterator[CheckResult]:
    if optional(trial.task, "sampling_weights") and not sampling_weights_of(trial.task):
        problem = "the task's sampling_weights is not used to draw examples, because it has no parameter `split`"
        yield yellow("data train", problem, "define sampling_weights(split), or rename the method")
