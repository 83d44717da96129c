"""Picks the rule of a job's method, and refuses settings of the site under which the method would be wrong."""

from collections.abc import Mapping

from torch import nn

from murmur.protocol.controls import controls
from murmur.protocol.errors import OperatorError
from murmur.protocol.reasons import Why
from murmur.protocol.tensors import Layout, read_layout

from ..model.files import map_tensors
from ..task.job import Job
from .correction import Correction
from .fednova import Normalized
from .proximal import Proximal
from .rule import LocalRule
from .scaffold import Scaffold
from .scaffold_one_sum import variates_class
from .script_scaffold import ScriptScaffold


def rule_for(
    job: Job, parameters: Mapping[str, nn.Parameter], *, own_steps: bool = False, has_local_parts: bool = False
) -> LocalRule:
    """Return the rule of the job's method. The model must have the job's version.

    Args:
        job: The job, which names the method.
        parameters: The parameters that are sent, by name.
        own_steps: Whether a script takes the steps. It may have any optimizer.
        has_local_parts: Whether the model also has parts that stay at the site.

    Raises:
        OperatorError: The version does not match the method, or the method can't work with the site's settings.
    """
    method = job.method
    layout = read_layout(job.model)
    has_controls = bool(controls(layout))
    if has_controls != method.has_controls_in_version:
        verb = "has" if has_controls else "lacks"
        raise OperatorError(
            f"the run's model {verb} control variates, and its algorithm is {job.algorithm!r}"
        ).without_data()

    if method.has_controls_file:
        return _correction(job, parameters)
    if method.has_controls_in_version and own_steps:
        if job.is_masked:
            raise OperatorError(Why.SUMS_DIFFER_BY_STEPS()).without_data()
        return ScriptScaffold(job, parameters)
    if method.has_controls_in_version:
        _check_scaffold(job, has_local_parts)
        return _scaffold_of_task(job, layout, parameters)
    if method.divides_by_steps:
        return Normalized(job.train)
    return Proximal(parameters.values(), job.mu) if job.mu else LocalRule()


def _check_scaffold(job: Job, has_local_parts: bool) -> None:
    if job.parallel.local:  # with local SGD or gossip, each rank takes its own steps
        raise OperatorError(
            f'parallel.reduce = "{job.parallel.reduce}" at this site lets the weights of processes diverge, '
            'which SCAFFOLD does not support: set it to "allreduce" in client.toml'
        ).without_data()
    if has_local_parts:
        raise OperatorError("SCAFFOLD does not support `local` parts: remove them from the task")


def _scaffold_of_task(job: Job, layout: Layout, parameters: Mapping[str, nn.Parameter]) -> Scaffold:
    version = map_tensors(job.model, layout)
    round_lr = job.round_lr or job.train.lr
    make_variates = variates_class(job.method)
    variates = make_variates(version, layout, job.own, job.train, round_lr=round_lr, is_masked=job.is_masked)
    return Scaffold(parameters, version, variates)


def _correction(job: Job, parameters: Mapping[str, nn.Parameter]) -> Correction:
    if job.parallel.has_common_steps:
        return Correction(job, parameters)
    if job.is_masked:  # the sum of the control variates would lack only this site
        raise OperatorError(
            "auto would reveal the update of a site that splits its model or averages locally: remove [parallel] "
            "from this site's client.toml, or train with --strategy fedavg"
        ).without_data()
    return Correction(job, {})
