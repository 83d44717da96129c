"""Detects parallel plans that can't train a job, before starting processes. Imports no torch."""

from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import Assignment
from murmur.protocol.optimizers import ELEMENTWISE
from murmur.protocol.recipes.training import Parallel

from .job import Job


def check_plan(job: Job, gpus: int) -> None:
    """Raise OperatorError, with an alternative, if this job can't be trained with its parallel plan.

    Args:
        job: The job, whose `parallel` says how the model is split. Its `model` is the number of processes that share
            one copy: `shard` * `tensor` * `pipeline`.
        gpus: The number of GPUs on this machine.
    """
    check_offload(job.parallel, gpus)
    check_plan_settings(job)


def check_offload(plan: Parallel, gpus: int) -> None:
    """Raise OperatorError if the plan moves weights off GPUs, and there are none."""
    if plan.offload and not gpus:
        raise OperatorError(
            "parallel.offload moves weights from GPUs to the machine's memory, and there is no GPU: set offload = false"
        )


def check_plan_settings(job: Job | Assignment) -> None:
    """Raise OperatorError, with an alternative, if no machine can train these settings with their parallel plan."""
    if job.kind == "evaluate":
        return

    plan = job.parallel
    if job.dp.mode == "local" and (plan.model > 1 or plan.activation_checkpoint):
        raise OperatorError(
            "local differential privacy needs the gradients of single examples, on a process that has the whole "
            "model: use only parallel.data, without activation_checkpoint"
        )

    train = job.train
    whole_model_settings = {
        'strategy.name = "scaffold"': job.method.has_controls_in_version,
        "train.distill": train.distill.weight > 0,
        "train.compile": train.compile,
        "train.standardize": train.standardize,
        "train.qat": train.qat,
        "train.keep_zeros": train.keep_zeros,
    }
    for setting, is_used in whole_model_settings.items():
        if plan.model > 1 and is_used:
            raise OperatorError(
                f"{setting} needs the whole model on each process: use only parallel.data, or leave it out"
            ).without_data()

    # Both split single tensors, and only an elementwise optimizer can step a part of a tensor.
    if plan.shard * plan.tensor > 1 and job.train.optimizer not in ELEMENTWISE:
        raise OperatorError(
            f"train.optimizer = {job.train.optimizer!r} looks at whole weights, of which each process has a part: use "
            f"one of {', '.join(sorted(ELEMENTWISE))}, or set parallel.shard and parallel.tensor to 1"
        ).without_data()
