"""Reads how many examples a task has left out or cut."""

import logging

from pydantic import ValidationError

from murmur.protocol.omitted import Omitted

from ..task.task import Task, optional

log = logging.getLogger(__name__)


def read_omitted(task: Task) -> Omitted:
    """Return the exact numbers of the task's `omitted()`, after it has read its data.

    A task may use this name for something else. The numbers are then 0, as they are without such a member.
    """
    task_omitted = optional(task, "omitted")
    if task_omitted is None:
        return Omitted()

    try:
        return Omitted.model_validate(task_omitted())
    except (TypeError, ValidationError) as error:  # it needs arguments, or returns something else
        log.info("the task's omitted() gives no numbers of examples", extra={"why": type(error).__name__})
    except Exception as error:
        log.warning("the task's omitted() failed, so the run shows no numbers", extra={"why": type(error).__name__})
    return Omitted()
