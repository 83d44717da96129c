"""Combines a recipe's [train] with the task's own optimizer and DataLoader. What the recipe sets wins.

A site gets [train] with all defaults filled in. For it, a setting is set if it differs from its default or is named in
`train.overrides`. Whoever starts a run with the task at hand writes that list, and the task's values, into the recipe.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.optimizers import OPTIMIZERS, TASK_OPTIMIZER
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.training import OVERRIDABLE, Train
from murmur.protocol.task_references import GROUP

from ..data.loaders import LoaderSettings, loader_settings
from ..model.files import build_model
from ..session import Session
from ..task.check_result import CheckResult, Report, yellow
from ..task.job import Job
from ..task.kind import TaskKind, kind_of
from ..task.script_members import optimizer_of
from ..task.task import Task, optional, task_imports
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
        algorithm = run.algorithm if isinstance(run, Job) else run.strategy.algorithm
        has_own_work = isinstance(run, Job) and run.custom is not None
        obstacles = {
            "a split model": run.parallel.model > 1,
            "local SGD or gossip": run.parallel.local,
            "an algorithm's own work()": has_own_work,
        }
        return cls(
            even_steps="" if algorithm == "plain" else algorithm,
            no_state=next((obstacle for obstacle, applies in obstacles.items() if applies), ""),
            has_own_work=has_own_work,
            is_private=run.dp.mode == "local",
            metrics=run.metrics,
        )


def defaults_of(task: Task) -> dict[str, Any]:
    """Return a built-in task's defaults for a recipe; nothing for other tasks."""
    recipe_defaults = optional(task, "recipe_defaults")
    is_built_in = getattr(recipe_defaults, "__module__", "").startswith(f"{GROUP}.")  # also through a wrapper
    return recipe_defaults() if recipe_defaults and is_built_in and not optimizer_of(task) else {}


def complete_recipe(
    recipe: Recipe, task: Task, findings: Report, loader: LoaderSettings | None = None
) -> tuple[Recipe, str]:
    """Return the recipe with the task's own settings, and a description of the optimizer; "" for a task's own loop.

    Args:
        recipe: A recipe whose `train.model_fields_set` are the settings that the user has chosen.
        findings: Gets a warning for each of the task's choices that is not followed.
        loader: The settings of the task's DataLoader for training, if it has one and its data was read.

    Raises:
        OperatorError: The run can't use the task's optimizer.
    """
    if not kind_of(task).has_module:
        return recipe, ""
    rules = RunRules.of(recipe)
    created = _try_optimizer(task)
    train = recipe.train
    if loader or optimizer_of(task):
        chosen = (name for name in OVERRIDABLE if name in train.model_fields_set or name in train.overrides)
        train = train.model_copy(update={"overrides": tuple(chosen)})

    if loader:
        findings.add(*_unused_loader_settings(train, loader, rules))
        train = _with_loader(train, loader, rules, kind_of(task))
    if created:
        findings.add(*_unused_optimizer_settings(train, created, rules, compares_lr=True))
        train = _with_optimizer(train, created, rules)

    if train is not recipe.train:
        parse_recipe(recipe.model_dump() | {"train": train.model_dump()})  # only to validate it
        recipe = recipe.model_copy(update={"train": train})
    return recipe, _describe(train, created, rules) if kind_of(task) is TaskKind.PLAIN else ""


def complete_job(session: Session, job: Job) -> Job:
    """Return the job with the task's own settings. The session has the job's model, and gets the warnings.

    Raises:
        OperatorError: The job can't use the task's optimizer.
    """
    rules = RunRules.of(job)
    train = job.train
    if (loader := loader_settings(session.loaded.data_if_read("train"))) and loader.is_loader:
        session.findings.add(*_unused_loader_settings(train, loader, rules))
        train = _with_loader(train, loader, rules, kind_of(session.task))

    if job.kind == "train" and optimizer_of(session.task):
        created = session_optimizer(session)
        if job.run_lr:  # whether the recipe sets a rate shows only before the schedule
            train = train.model_copy(update={"lr": job.run_lr})
        # Whoever has written `overrides` has compared the rates, which may since have changed with the round.
        compares_lr = "lr" not in train.overrides
        session.findings.add(*_unused_optimizer_settings(train, created, rules, compares_lr=compares_lr))
        train = _with_optimizer(train, created, rules)
        if job.run_lr:
            train = train.model_copy(update={"lr": job.train.lr * (train.lr / job.run_lr)})
            job = replace(job, run_lr=0.0)
    return job if train is job.train else replace(job, train=train)


def uses_optimizer(train: Train, created: TaskOptimizer, rules: RunRules) -> bool:
    """Return whether the task's optimizer takes the steps, instead of one that [train] describes."""
    return not (_names_another(train, created) or train.grouped or train.standardize or rules.even_steps)


def usable_schedulers(train: Train, created: TaskOptimizer, rules: RunRules) -> list[Scheduler]:
    return [scheduler for scheduler in created.schedulers if not _why_unused(scheduler, train, created, rules)]


def keeps_state(train: Train, created: TaskOptimizer, rules: RunRules) -> bool:
    """Return whether the state of the task's optimizer lasts from round to round, as in a script.

    That of other libraries' optimizers may have a copy of the weights, which would undo the average.
    """
    if train.sets("keep_optimizer"):
        return train.keep_optimizer
    return created.is_from_torch and not rules.no_state


def _try_optimizer(task: Task) -> TaskOptimizer | None:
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


def _with_loader(train: Train, loader: LoaderSettings, rules: RunRules, kind: TaskKind) -> Train:
    if rules.is_private:  # the privacy ledger is charged by the recipe's batches
        return train
    values: dict[str, Any] = {"batch_size": loader.batch_size}
    if kind is TaskKind.PLAIN:
        values["drop_last"] = loader.drop_last
    return _filled_in(train, {name: value for name, value in values.items() if value})


def _filled_in(train: Train, values: dict[str, Any]) -> Train:
    """Return [train] with the task's values where it sets none. They then count as set, also if a run is cloned."""
    overrides = tuple(name for name in OVERRIDABLE if name in train.overrides or name in values)
    unset_values = {name: value for name, value in values.items() if not train.sets(name)}
    return train.model_copy(update=unset_values | {"overrides": overrides})


def _with_optimizer(train: Train, created: TaskOptimizer, rules: RunRules) -> Train:
    """Fill in the optimizer's name and rate, for pages and algorithms, and for schedules that change `lr` by round."""
    if _names_another(train, created):
        return train
    is_in_recipes = created.is_from_torch and created.name in OPTIMIZERS
    is_sgd = is_in_recipes and created.name == "SGD"
    if rules.even_steps and not is_sgd:
        raise OperatorError(
            f'strategy.name = "{rules.even_steps}" works only with SGD, not with the task\'s {created.name}: set '
            'train.optimizer = "SGD" and train.lr, or strategy.name = "fedavg"'
        )
    if train.grouped and not is_in_recipes:
        raise OperatorError(
            f"train.lr_factors and weight_decays can't change the task's {created.name}: give it parameter groups"
        )

    values: dict[str, Any] = {"optimizer": created.name if is_in_recipes else TASK_OPTIMIZER}
    if created.lr:
        values["lr"] = created.lr
    train = _filled_in(train, values)

    if train.grouped or (is_sgd and (rules.even_steps or rules.has_own_work)):  # these read the options in [train]
        return train.model_copy(update={"optimizer_options": _common_options(created) | train.optimizer_options})
    return train


def _common_options(created: TaskOptimizer) -> dict[str, float | bool]:
    """Return the options that all parameter groups have, as a recipe writes them."""
    first, *others = created.optimizer.param_groups
    numbers = {name: value for name, value in first.items() if isinstance(value, int | float) or name == "betas"}
    common = {name: value for name, value in numbers.items() if all(group.get(name) == value for group in others)}
    options = Train.model_validate({"optimizer_options": common}).optimizer_options
    return {name: value for name, value in options.items() if name in OPTIMIZERS.get(created.name, ())}


def _names_another(train: Train, created: TaskOptimizer) -> bool:
    return train.sets("optimizer") and train.optimizer not in (created.name, TASK_OPTIMIZER)


def _unused_loader_settings(train: Train, loader: LoaderSettings, rules: RunRules) -> Iterator[CheckResult]:
    if loader.batch_size not in (0, train.batch_size):
        if train.sets("batch_size"):
            yield _recipe_wins(f"train.batch_size = {train.batch_size}", f"the DataLoader's {loader.batch_size}")
        elif rules.is_private:
            problem = f"DP-SGD uses train.batch_size = {train.batch_size}, not the DataLoader's {loader.batch_size}"
            yield yellow("data train", problem, "set train.batch_size")
    if loader.drop_last and train.sets("drop_last") and not train.drop_last:
        yield _recipe_wins("train.drop_last = false", "the DataLoader's drop_last")


def _unused_optimizer_settings(
    train: Train, created: TaskOptimizer, rules: RunRules, *, compares_lr: bool
) -> Iterator[CheckResult]:
    if _names_another(train, created):
        schedule = " and its schedule" if created.schedulers else ""
        yield _recipe_wins(f'train.optimizer = "{train.optimizer}"', f"the task's {created.name}{schedule}")
        return

    if compares_lr and train.sets("lr") and train.lr != created.lr:
        if created.lr:
            yield _recipe_wins("train.lr", f"the task's learning rate {created.lr:g}")
        else:
            yield yellow("optimizer", f"the task's {created.name} has no rate for train.lr to replace", "give it one")
    groups = created.optimizer.param_groups
    for name, value in train.optimizer_options.items():
        if any(group.get(name) != value for group in groups) and _common_options(created).get(name) != value:
            yield _recipe_wins(f"train.optimizer_options.{name}", "the task's value")

    if len(groups) > 1 and not uses_optimizer(train, created, rules):
        cause = rules.even_steps or "train.lr_factors or weight_decays"
        yield yellow("optimizer", f"with {cause}, the task's parameter groups are not used", "remove one of the two")
    for scheduler in created.schedulers:
        if why := _why_unused(scheduler, train, created, rules):
            cause, remedy = why
            yield yellow("optimizer", f"the task's {type(scheduler.inner).__name__} is not used, {cause}", remedy)
    if rules.no_state and not train.sets("keep_optimizer") and _has_state(created):
        problem = f"with {rules.no_state}, the task's {created.name} starts without its state in each round"
        yield yellow("optimizer", problem, "set train.keep_optimizer = false if that is fine")


def _why_unused(scheduler: Scheduler, train: Train, created: TaskOptimizer, rules: RunRules) -> tuple[str, str] | None:
    """Return why the run can't follow a scheduler, as a clause, and the remedy; None if it can."""
    if train.scheduled or train.sets("schedule"):
        return "because the recipe has a schedule", "remove train.schedule and train.warmup to use the task's"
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


def _recipe_wins(setting: str, replaced: str) -> CheckResult:
    return yellow("recipe", f"the recipe's {setting} replaces {replaced}", "remove the setting to follow the task")


def _describe(train: Train, created: TaskOptimizer | None, rules: RunRules) -> str:
    """Return words such as "the task's Adam at the rate 0.001, StepLR by epoch, batches of 32"."""
    if created is None or _names_another(train, created):
        parts = [f"{train.optimizer} at the rate {train.lr:g}"]
    else:
        parts = [f"the task's {created.name}" + (f" at the rate {train.lr:g}" if created.lr else "")]
        parts += [scheduler.describe(rules.metrics) for scheduler in usable_schedulers(train, created, rules)]
        if _has_state(created) and not keeps_state(train, created, rules):
            parts.append("a new state in each round")
    return ", ".join([*parts, f"batches of {train.batch_size}"])
