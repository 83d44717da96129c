"""Applies the task's own optimizer and DataLoader to a job, and says which of their settings the run can't follow.

A site gets [train] with all defaults filled in. For it, a setting is set if it differs from its default or is named in
`train.overrides`.
"""

import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from murmur.protocol.errors import OperatorError
from murmur.protocol.optimizers import OPTIMIZERS
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.own_settings import names_another, with_loader, with_optimizer
from murmur.protocol.recipes.profile import OwnLoader, OwnOptimizer
from murmur.protocol.recipes.training import Train

from ..data.loaders import LoaderSettings, loader_settings
from ..model.files import build_model
from ..session import Session
from ..task.check_result import CheckResult, Report, yellow
from ..task.job import Job
from ..task.kind import TaskKind, kind_of
from ..task.script_members import optimizer_of
from ..task.task import Task, task_imports
from .task_optimizer import TaskOptimizer, create_optimizer, session_optimizer
from .task_schedule import Scheduler

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True, slots=True)
class RunRules:
    """What a run allows a task's optimizer and loader.

    Attributes:
        even_steps: The algorithm's name if it needs SGD with one rate for a whole round; otherwise "".
        no_state: What keeps a site from storing an optimizer's state, or "".
        has_own_work: Whether an algorithm's own code trains, which keeps no state of a scheduler either.
        is_private: Whether sites train with DP-SGD.
        metrics: The names of the run's metrics.
    """

    even_steps: str
    no_state: str
    has_own_work: bool
    is_private: bool
    metrics: Sequence[str]

    @classmethod
    def of(cls, run: Job | Recipe) -> RunRules:
        method = run.method if isinstance(run, Job) else run.strategy.method
        has_own_work = isinstance(run, Job) and run.custom is not None
        obstacles = {
            "a split model": run.parallel.model > 1,
            "local SGD or gossip": run.parallel.local,
            "an algorithm's own work()": has_own_work,
        }
        return cls(
            even_steps=method.name if method.needs_even_steps else "",
            no_state=next((obstacle for obstacle, applies in obstacles.items() if applies), ""),
            has_own_work=has_own_work,
            is_private=run.dp.mode == "local",
            metrics=run.metrics,
        )


def review_settings(recipe: Recipe, task: Task, findings: Report, loader: LoaderSettings | None = None) -> str:
    """Return a description of the optimizer with which a resolved recipe trains; "" for a task's own loop.

    Args:
        findings: Gets a warning for each of the task's choices that is not followed.
        loader: The settings of the task's DataLoader for training, if it has one and its data was read.

    Raises:
        OperatorError: The run can't use the task's optimizer.
    """
    if not kind_of(task).has_module:
        return ""
    rules = RunRules.of(recipe)
    created = try_optimizer(task)
    train = recipe.train
    if loader:
        train = _with_loader(train, loader, rules, task)
    if created:
        findings.add(*_unused_optimizer_settings(train, created, rules))
        train = _with_optimizer(train, created, rules)
    return _describe(train, created, rules) if kind_of(task) is TaskKind.PLAIN else ""


def complete_job(session: Session, job: Job) -> Job:
    """Return the job with the task's own settings. The session has the job's model, and gets the warnings.

    Raises:
        OperatorError: The job can't use the task's optimizer.
    """
    rules = RunRules.of(job)
    train = job.train
    if (loader := loader_settings(session.loaded.data_if_read("train"))) and loader.is_loader:
        train = _with_loader(train, loader, rules, session.task)

    if job.kind == "train" and optimizer_of(session.task):
        created = session_optimizer(session)
        job = replace(job, round_lr=job.round_lr or job.train.lr)
        if job.run_lr:  # whether the recipe sets a rate shows only before the schedule
            train = train.model_copy(update={"lr": job.run_lr})
        session.findings.add(*_unused_optimizer_settings(train, created, rules))
        train = _with_optimizer(train, created, rules)
        if job.run_lr:
            train = train.model_copy(update={"lr": job.train.lr * (train.lr / job.run_lr)})
            job = replace(job, run_lr=0.0)
    return job if train is job.train else replace(job, train=train)


def uses_optimizer(train: Train, created: TaskOptimizer, rules: RunRules) -> bool:
    """Return whether the task's optimizer takes the steps, instead of one that [train] describes."""
    return not (names_another(train, created.name) or train.grouped or train.standardize or rules.even_steps)


def usable_schedulers(train: Train, created: TaskOptimizer, rules: RunRules) -> list[Scheduler]:
    if _has_schedule(train):
        return []
    return [scheduler for scheduler in created.schedulers if not _why_unused(scheduler, train, created, rules)]


def keeps_state(train: Train, created: TaskOptimizer, rules: RunRules) -> bool:
    """Return whether the state of the task's optimizer lasts from round to round, as in a script.

    That of other libraries' optimizers may have a copy of the weights, which would undo the average.
    """
    if train.sets("keep_optimizer"):
        return train.keep_optimizer
    return created.is_from_torch and not rules.no_state


def try_optimizer(task: Task) -> TaskOptimizer | None:
    """Return the task's optimizer, or None if it has none, or needs something that only sites have, such as data."""
    if optimizer_of(task) is None:
        return None
    try:
        with task_imports(task):
            return create_optimizer(task, build_model(task))
    except OperatorError:
        raise
    except Exception as error:  # a site reports it if it happens there too
        log.info("the task's optimizer was not created", extra={"why": type(error).__name__})
        return None


def own_optimizer(created: TaskOptimizer) -> OwnOptimizer:
    return OwnOptimizer(
        name=created.name,
        is_in_recipes=created.is_from_torch and created.name in OPTIMIZERS,
        lr=created.lr,
        options=_common_options(created),
        has_schedule=bool(created.schedulers),
    )


def own_loader(loader: LoaderSettings, task: Task) -> OwnLoader:
    return OwnLoader(batch_size=loader.batch_size, drop_last=loader.drop_last and kind_of(task) is TaskKind.PLAIN)


def _with_loader(train: Train, loader: LoaderSettings, rules: RunRules, task: Task) -> Train:
    if rules.is_private:  # the privacy ledger is charged by the recipe's batches
        return train
    return with_loader(train, own_loader(loader, task))


def _with_optimizer(train: Train, created: TaskOptimizer, rules: RunRules) -> Train:
    return with_optimizer(train, own_optimizer(created), even_steps=rules.even_steps, has_own_work=rules.has_own_work)


def _common_options(created: TaskOptimizer) -> dict[str, float | bool]:
    """Return the options that all parameter groups have, as a recipe writes them."""
    if created.name not in OPTIMIZERS:
        return {}
    first, *others = created.optimizer.param_groups
    numbers = {name: value for name, value in first.items() if isinstance(value, int | float) or name == "betas"}
    common = {name: value for name, value in numbers.items() if all(group.get(name) == value for group in others)}
    options = Train.model_validate({"optimizer_options": common}).optimizer_options
    return {name: value for name, value in options.items() if name in OPTIMIZERS[created.name]}


def _unused_optimizer_settings(train: Train, created: TaskOptimizer, rules: RunRules) -> Iterator[CheckResult]:
    """Warn about parts of the task's optimizer that the run drops, unless the recipe replaces them on purpose."""
    if names_another(train, created.name):
        return

    if train.sets("lr") and not created.lr:
        yield yellow("optimizer", f"the task's {created.name} has no rate for train.lr to replace", "give it one")
    if len(created.optimizer.param_groups) > 1 and rules.even_steps and not train.grouped:
        problem = f"with {rules.even_steps}, the task's parameter groups are not used"
        yield yellow("optimizer", problem, "remove one of the two")
    for scheduler in created.schedulers:
        if not _has_schedule(train) and (why := _why_unused(scheduler, train, created, rules)):
            cause, remedy = why
            yield yellow("optimizer", f"the task's {type(scheduler.inner).__name__} is not used, {cause}", remedy)
    if rules.no_state and not train.sets("keep_optimizer") and _has_state(created):
        problem = f"with {rules.no_state}, the task's {created.name} starts without its state in each round"
        yield yellow("optimizer", problem, "set train.keep_optimizer = false if that is fine")


def _why_unused(scheduler: Scheduler, train: Train, created: TaskOptimizer, rules: RunRules) -> tuple[str, str] | None:
    """Return why the run can't follow a scheduler, as a clause, and the remedy; None if it can."""
    use_recipe = "set train.schedule or train.lr_decay instead"
    if rules.even_steps:
        return f"because {rules.even_steps} needs one rate for a whole round", use_recipe
    if not uses_optimizer(train, created, rules):
        return "because the recipe has its own parameter groups", use_recipe
    if not scheduler.is_plateau:
        return None

    if rules.is_private:
        return "because it would pass on metrics that DP-SGD doesn't protect", use_recipe
    if rules.has_own_work:
        return "because the algorithm trains by itself", use_recipe
    if not scheduler.watched_metric(rules.metrics):
        return "because its metric is not measured", 'add it to the recipe\'s metrics, as in "validation.accuracy"'
    return None


def _has_state(created: TaskOptimizer) -> bool:
    return created.name != "SGD" or any(group.get("momentum") for group in created.optimizer.param_groups)


def _has_schedule(train: Train) -> bool:
    return train.scheduled or train.sets("schedule")


def _describe(train: Train, created: TaskOptimizer | None, rules: RunRules) -> str:
    """Return words such as "the task's Adam at the rate 0.001, StepLR by epoch, batches of 32"."""
    if created is None or names_another(train, created.name):
        parts = [f"{train.optimizer} at the rate {train.lr:g}"]
    else:
        parts = [f"the task's {created.name}" + (f" at the rate {train.lr:g}" if created.lr else "")]
        parts += [scheduler.describe(rules.metrics) for scheduler in usable_schedulers(train, created, rules)]
        if _has_state(created) and not keeps_state(train, created, rules):
            parts.append("a new state in each round")
    return ", ".join([*parts, f"batches of {train.batch_size}"])
