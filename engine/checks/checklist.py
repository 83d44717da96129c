"""The checks of a task. Agents, simulations and `murmur client check` all run this list.

To add one, write a function that takes a `TaskTrial` and yields a `CheckResult` for each problem, and add a line to
`CHECKS`. To stop the job, the function raises OperatorError or yields a red result. It need not undo its passes.
"""

from collections.abc import Callable, Generator, Iterable
from contextlib import closing, contextmanager, nullcontext
from typing import Any, NamedTuple

from torch import nn
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError

from ..compute.randomness import seeded
from ..compute.skipping import skipped_if_failing, without_warnings
from ..compute.snapshot import SMALL
from ..compute.undo import untraced
from ..session import CheckRecord, Session
from ..task.check_result import CheckResult, green
from ..task.job import Job
from ..task.kind import TaskKind, kind_of
from ..task.task import Task, optional
from .collate_check import check_added_rows
from .data_check import check_data, check_sampling_weights
from .input_check import check_dict_inputs, may_have_dict_inputs
from .loss_check import ADDS_UP, check_loss
from .member_check import check_members
from .metrics_check import check_metrics
from .random_batches import check_random_batches, may_have_random_batches
from .split_check import SPLIT_EQUALS_WHOLE, check_split_model
from .state_check import observe_loss_state
from .step_check import check_buffers, check_known_loss, check_parts
from .task_trial import TaskTrial

STATE_IS_KNOWN = "the state of the loss is known"
METRICS_ADD_UP = "the metrics add up"


class Check(NamedTuple):
    """A check, which runs once in a session: in the first job to which it applies.

    Attributes:
        subject: What it is about.
        claim: What it verifies, as a clause. It names the check if that can't run.
        applies: Must give the same answer on all ranks, and cost little, because every job asks.
        run: Yields what it finds. If the task's code fails in it, or memory runs out, the check is skipped.
        is_collective: Whether the ranks wait for each other in `run`, which must then decide what it can skip.
    """

    subject: str
    claim: str
    applies: Callable[[TaskTrial], bool]
    run: Callable[[TaskTrial], Iterable[CheckResult] | None]
    is_collective: bool = False


def _in_training_round(trial: TaskTrial) -> bool:
    return trial.job.kind == "train"


def _trains(trial: TaskTrial) -> bool:
    return trial.trains


def _measures(split: str) -> Callable[[TaskTrial], bool]:
    return lambda trial: trial.measured_split == split and may_have_random_batches(trial)


def _measures_metrics(trial: TaskTrial) -> bool:
    wants_metrics = trial.measured is not None and any(name != "loss" for name in trial.job.metrics)
    return wants_metrics and optional(trial.task, "metrics") is not None and not trial.session.mesh.splits_model


def _loss_may_keep_state(trial: TaskTrial) -> bool:
    if not _in_training_round(trial) or kind_of(trial.task) is not TaskKind.PLAIN:
        return False
    return bool(trial.objective.mutable_parts()) and trial.training_data is not None and trial.can_have_whole_model


def _needs_sum(trial: TaskTrial) -> bool:
    return trial.trains or (trial.measured is not None and trial.objective.has_counted_mean)


def _steps(trial: TaskTrial) -> bool:
    return trial.trains and trial.can_have_whole_model


def _steps_in_parts(trial: TaskTrial) -> bool:
    return _steps(trial) and trial.divides_batches


def _accumulates(trial: TaskTrial) -> bool:
    return _steps(trial) and trial.accumulates


def _steps_with_split_model(trial: TaskTrial) -> bool:
    return _steps(trial) and trial.session.mesh.splits_model


def _is_too_large_to_step(trial: TaskTrial) -> bool:
    placement = trial.session.model.placement
    return trial.trains and placement is not None and placement.size > SMALL


def _note_large_model(trial: TaskTrial) -> list[CheckResult]:
    return [green("model", "the step is not compared with a script's, because the whole model is too large")]


def _check_layer_modes(trial: TaskTrial) -> list[CheckResult]:
    return trial.session.model.mode_warnings  # found when the model was built, before its modes changed


CHECKS = (
    Check("task", "the task's members are used", _in_training_round, check_members),
    Check("data train", "the model takes the examples", may_have_dict_inputs, check_dict_inputs),
    Check("data", "the data has no common mistake", _in_training_round, check_data),
    Check("data test", "test batches are not random", _measures("test"), check_random_batches),
    Check("data validation", "validation batches are not random", _measures("validation"), check_random_batches),
    Check("data train", "the task's sampling weights are used", _trains, check_sampling_weights),
    Check("model", "layers train in the same modes as in a script", _in_training_round, _check_layer_modes),
    Check("loss", STATE_IS_KNOWN, _loss_may_keep_state, observe_loss_state),
    Check("loss", ADDS_UP, _needs_sum, check_loss, is_collective=True),
    Check("loss", "a step equals a script's", _steps, check_known_loss),
    Check("loss", "the parts of a batch give the step of the whole", _steps_in_parts, check_parts),
    Check("loss", "collate keeps the order of rows", _steps_in_parts, check_added_rows),
    Check("model", "micro-batches leave the state of a whole batch", _accumulates, check_buffers),
    Check("model", "a whole copy can take a split model's place", _is_too_large_to_step, _note_large_model),
    Check("model", SPLIT_EQUALS_WHOLE, _steps_with_split_model, check_split_model, is_collective=True),
    Check("metrics", METRICS_ADD_UP, _measures_metrics, check_metrics),
)


def run_checks(session: Session, job: Job, *, trains: bool = False, measured: Dataset[Any] | None = None) -> None:
    """Run the checks that are due, and add their results to the session's findings. All ranks call it.

    The checks leave no trace in the site's state (see `LoadedTask.state`), and get the same random numbers in any
    job. Python's warnings from their passes are not shown. A real pass shows those that concern it.

    Args:
        session: A session that has loaded the job's model.
        trains: Whether the engine's own loop is about to train.
        measured: The data on which the engine is about to measure the model.

    Raises:
        OperatorError: The task would not train as a script does.
    """
    trial = TaskTrial(session, job, trains, measured)
    due = [check for check in CHECKS if check.claim not in session.checked.done and check.applies(trial)]
    if not due:
        return

    session.loaded.read_splits()  # before the state is saved, because `data` may set up the loss
    state = session.state()
    with _setting_gradients_aside(session.module), closing(trial):
        for check in due:
            with untraced(state), seeded(seed=0, device=trial.device), without_warnings():
                _run(check, trial)
            session.checked.done.add(check.claim)

    if trains:  # a rank that had no memory for a check must follow the others
        ranks_that_need_criterion = session.ranks.sum([session.checked.traits.needs_criterion])[0]
        trial.learn(needs_criterion=ranks_that_need_criterion > 0)


def loss_checks_of(record: CheckRecord) -> CheckRecord:
    """Return a record with only the checks of the loss. They also hold for another share of the same task's data."""
    claims = {check.claim for check in CHECKS if check.subject == "loss"}
    return CheckRecord(done=record.done & claims, traits=record.traits)


def claims_known_of(task: Task) -> frozenset[str]:
    """Return what is known about a task's code without a check. Murmur's tests show it for the built-in tasks."""
    if getattr(task, "is_built_in", False) is not True:
        return frozenset()
    return frozenset({STATE_IS_KNOWN, ADDS_UP, METRICS_ADD_UP})


def _run(check: Check, trial: TaskTrial) -> None:
    report = trial.session.findings.add
    with nullcontext() if check.is_collective else skipped_if_failing(check.subject, check.claim, report):
        for finding in check.run(trial) or ():
            if finding.level == "red":
                raise OperatorError(str(finding))
            report(finding)


@contextmanager
def _setting_gradients_aside(module: nn.Module) -> Generator[None]:
    """Keep the gradients from the checks. An algorithm may measure the model in the middle of a step."""
    gradients = [(parameter, parameter.grad) for parameter in module.parameters() if parameter.grad is not None]
    for parameter, _ in gradients:
        parameter.grad = None
    try:
        yield
    finally:
        for parameter, gradient in gradients:
            parameter.grad = gradient
