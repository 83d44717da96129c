"""Checks a site's data, and whether its batches are those that the user has asked for."""

from murmur.protocol.errors import OperatorError

from ..data.sampling_weights import sampling_weights_of
from ..task.check_result import CheckResult
from ..task.task import optional
from .task_trial import TaskTrial


def check_data(trial: TaskTrial) -> tuple[CheckResult, ...]:
    review = trial.session.loaded.review
    if review.obstacle:
        raise OperatorError(review.obstacle).without_data()
    return review.warnings


def check_sampling_weights(trial: TaskTrial) -> None:
    if optional(trial.task, "sampling_weights") and not sampling_weights_of(trial.task):
        raise OperatorError(
            "the task's sampling_weights can't be used to draw examples, because it has no parameter `split`: define "
            "sampling_weights(split), or rename the method"
        ).without_data()
