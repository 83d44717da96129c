"""The optimizer of one training, the task's or the recipe's, with its schedule and the state that a site keeps."""

from collections.abc import Mapping
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from murmur.aggregation.optimizers import build, keyword_arguments
from murmur.protocol.errors import OperatorError
from murmur.protocol.metrics import Totals

from ..model.local_state import read_local_state
from ..session import Session
from ..task.job import Job
from ..task.script_members import optimizer_of
from .optimizer_settings import OPTIMIZER, apply_groups, follow_schedule, restore_state, state_of, steps_done
from .standardized_steps import standardize_steps
from .task_optimizer import TaskOptimizer, require_elementwise, session_optimizer
from .task_schedule import PLATEAU, Progress, RunSchedule
from .task_settings import RunRules, keeps_state, usable_schedulers, uses_optimizer


def round_optimizer(session: Session, job: Job) -> RoundOptimizer:
    """Return the optimizer for the session's model, with the state of the site's last round if that is kept.

    Raises:
        OperatorError: The parallel plan or a custom algorithm rules out the optimizer or its settings.
    """
    train = job.train
    if (train.grouped or train.keep_optimizer) and job.parallel.model > 1:
        raise OperatorError(
            "train.lr_factors, weight_decays and keep_optimizer need the whole model in each process: set "
            "parallel.shard, tensor and pipeline to 1"
        )
    if train.keep_optimizer and (job.custom is not None or job.parallel.local):
        raise OperatorError(
            "train.keep_optimizer works neither with an algorithm's own work() nor with local-sgd or gossip: remove it"
        )

    created = session_optimizer(session) if optimizer_of(session.task) else None
    if created is not None and uses_optimizer(train, created, RunRules.of(job)):
        if session.mesh.splits_model:
            require_elementwise(created)
        return _ScriptOptimizer(created, job)

    # With `foreach=None`, torch chooses whether to step all tensors at once.
    optimizer = build(train.optimizer, session.model.parameters, train.lr, train.optimizer_options, foreach=None)
    if train.grouped:
        apply_groups(optimizer, session.module, train)
    if train.standardize:
        standardize_steps(optimizer, session)
    return RoundOptimizer(optimizer, job, is_kept=train.keep_optimizer)


class RoundOptimizer:
    """An optimizer that follows the recipe's schedule.

    Attributes:
        fits_checkpoints: Whether all of its state is in `optimizer.state`, which is what checkpoints store.
    """

    fits_checkpoints = True

    def __init__(self, optimizer: Optimizer, job: Job, *, is_kept: bool) -> None:
        self.optimizer = optimizer
        self._job = job
        self._is_kept = is_kept
        if is_kept and job.own is not None:
            restore_state(optimizer, read_local_state(job.own, OPTIMIZER))

    def begin(self, metrics: Totals) -> None:
        """Prepare for the first step. `metrics` are those of the round's version."""

    def before_step(self, step: int, steps: int, examples: int) -> None:
        """Set the rates for step `step` of a round's `steps`, counted from 0, at a site with this many examples."""
        if self._job.train.scheduled:
            follow_schedule(self.optimizer, self._job, step, steps)

    def finish(self, metrics: Totals) -> dict[str, Tensor]:
        """End the training, which had these metrics, and return the tensors for the site's next round."""
        return state_of(self.optimizer) if self._is_kept else {}


class _ScriptOptimizer(RoundOptimizer):
    """The task's own optimizer and schedulers, with the recipe's explicit settings."""

    def __init__(self, created: TaskOptimizer, job: Job) -> None:
        train = job.train
        rules = RunRules.of(job)
        schedulers = usable_schedulers(train, created, rules)
        self._lr_factor = train.lr / created.lr if created.lr and train.sets("lr") else 1.0
        self.fits_checkpoints = created.is_from_torch
        super().__init__(created.optimizer, job, is_kept=keeps_state(train, created, rules))

        for group, rate in zip(self.optimizer.param_groups, created.rates, strict=True):
            group.update(_changed_options(created.name, group, train.optimizer_options))
            if created.schedulers and not schedulers:  # creating them has set their first rate
                group["lr"] = rate
        self._schedule = RunSchedule(self.optimizer, schedulers, job.metrics)
        if job.own is not None:
            self._schedule.restore(read_local_state(job.own, PLATEAU))
        self._has_schedule = bool(schedulers) or train.scheduled

    def begin(self, metrics: Totals) -> None:
        self._switch_mode("train")
        place = self._job.place
        if place.ended_epochs and not place.part:  # a script measures after each epoch
            self._schedule.observe(metrics)

    def before_step(self, step: int, steps: int, examples: int) -> None:
        job = self._job
        train = job.train
        per_epoch = train.batches_of(examples) if train.steps else steps // train.epochs
        done = steps_done(job, step, steps) if self._has_schedule else 0
        parts = job.timetable.rounds_per_epoch  # `steps` counts a whole epoch for each
        progress = Progress(done=done // parts, total=job.rounds * steps // parts, per_epoch=per_epoch)
        recipe_factor = train.schedule_factor(progress.done, progress.total) if train.scheduled else 1.0
        self._schedule.follow(progress, self._lr_factor * recipe_factor)

    def finish(self, metrics: Totals) -> dict[str, Tensor]:
        self._switch_mode("eval")
        if self._job.place.ends_epoch:
            self._schedule.observe(metrics)
        return super().finish(metrics) | self._schedule.state()

    def _switch_mode(self, mode: str) -> None:
        """Call `train` or `eval` of a schedule-free optimizer, which gives the model the weights for that."""
        if switch := getattr(self.optimizer, mode, None):
            switch()


def _changed_options(name: str, group: Mapping[str, Any], options: Mapping[str, float | bool]) -> dict[str, Any]:
    """Return a parameter group's values for the recipe's options."""
    # Some optimizers have their betas in a list.
    values = {key: tuple(value) if key == "betas" else value for key, value in group.items() if key != "params"}
    return keyword_arguments(name, options, values)
