"""Runs tasks with custom training loops: the engine loads the version and writes the update.

version ── model on its device ── task.train(context) ── trained minus incoming
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from time import monotonic
from typing import Any

import torch
from torch import nn

from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import TRAIN_LOSS
from murmur.protocol.metrics import VALIDATION, Totals, on_validation
from murmur.protocol.recipe_sections import OPTIMIZER_SETTINGS, Train

from ...job import Cancelled, Job, JobProgress, Result
from ...task import Task, optional
from ..evaluation import evaluate, evaluation_batches
from ..model.local_state import LOCAL, write_own
from ..progress_watch import Watch
from ..randomness import derive_seed
from ..session import Session
from ..state import named_tensors, write_update

REPORT_EVERY_S = 1.0
# settings in a recipe's `train` that the loop must implement
BY_THE_LOOP = ("balanced", "mixture", "qat", "keep_zeros", "distill", "compile", *OPTIMIZER_SETTINGS)
Report = Callable[[JobProgress], None] | None
Asked = Callable[[], bool] | None


@dataclass(kw_only=True)
class TrainContext:
    """The argument of a task's `train(context)` and `evaluate(context)`, on every rank.

    model: with the round's version, on `device`, not wrapped; the update is the change of rank 0's model when `train`
    returns. data: the task's own, of one of its splits. round: its number, from 1. rounds: of the run, 0 if an older
    coordinator does not say. settings: the recipe's `train`; lr and steps, the number of optimizer steps for this data,
    are taken from it. seed: the job's, with which the global generators of torch, numpy and Python are seeded already.
    checkpoint: a folder for files with which a killed client can resume the same round.
    """

    model: nn.Module
    data: Any
    device: torch.device
    rank: int
    world: int
    round: int
    rounds: int = 0
    client: str
    seed: int
    settings: Train
    steps: int
    checkpoint: Path | None
    reporter: Reporter

    @property
    def lr(self) -> float:
        return self.settings.lr

    def report(self, step: int, loss: float, examples: int = 1) -> None:
        """Report a completed step with the mean loss over its examples. It is a heartbeat, and determines train_loss.

        Raises Cancelled if the training must end; do not catch it.
        """
        self.reporter.take(step, loss, examples)

    @property
    def over(self) -> bool:
        """Whether the site's time limit (`train_s`) has passed: stop then, and the current model is sent."""
        return self.reporter.until is not None and monotonic() >= self.reporter.until


@dataclass(kw_only=True)
class Reporter:
    """Counts a training's steps and losses, reports them once a second, and cancels it on request."""

    steps: int
    report: Report
    stop: Asked
    until: float | None
    step: int = 0
    loss: float = 0.0
    examples: float = 0.0
    at: float = field(default_factory=monotonic)

    def take(self, step: int, loss: float, examples: int) -> None:
        self.step = max(self.step, step)
        self.loss, self.examples = self.loss + float(loss) * examples, self.examples + examples
        if self.stop is not None and self.stop():
            raise Cancelled(f"stopped after {self.step} of {self.steps} steps")
        if self.report is not None and (monotonic() - self.at >= REPORT_EVERY_S or self.step in (1, self.steps)):
            self.at = monotonic()
            self.report(JobProgress(step=self.step, steps=self.steps, loss=float(loss), examples_per_s=0.0))


def trains_by_itself(task: Task) -> bool:
    """Whether the task has a custom training loop; `train` of an nn.Module is none."""
    return optional(task, "train") is not None and not isinstance(task, nn.Module)


def train_by_itself(
    session: Session, job: Job, examples: int, metrics: Callable[[], Totals], report: Report, stop: Asked
) -> Result:
    """Measure the version, run the task's training if requested, and write the update on rank 0.

    examples: number of training examples. metrics: the engine's evaluation, for a task with a loss and no `evaluate`.
    report is called on rank 0. stop is checked at each report if there is one process; several are killed. Raises
    OperatorError for settings that only the engine's loop supports, and if the returned model has other tensors.
    """
    started = monotonic()
    ranks = session.ranks
    task = session.task
    if job.kind == "train":
        _check(job)
    steps = job.train.steps_over(examples)
    reporter = Reporter(
        steps=steps,
        report=report if ranks.rank == 0 else None,
        stop=stop if ranks.world == 1 else None,
        until=monotonic() + job.train_s if job.train_s else None,
    )
    if ranks.world > 1:  # as with torchrun; the process group already exists
        of_rank = {"RANK": ranks.rank, "LOCAL_RANK": ranks.local, "WORLD_SIZE": ranks.world}
        os.environ.update({name: str(value) for name, value in of_rank.items()})
    found = measure_by_itself(session, job, reporter) if session.data("test") is not None else {}
    if measures_by_itself(task) is None and (optional(task, "loss") or optional(task, "criterion")):
        found = metrics()
    found |= validate(session, job, Watch(ranks, 0, report, stop), reporter)
    if job.kind != "train":
        return Result(update=None, examples=examples, steps=0, metrics=found, seconds=monotonic() - started)
    before = {name: t.shape for name, t in named_tensors(session.module).items()}
    trains = {name: p.requires_grad for name, p in session.module.named_parameters()}
    session.model.train()
    job.own_after.unlink(missing_ok=True)  # from an earlier start of this job
    own: Any = task
    with torch.enable_grad():
        own.train(_context(session, job, "train", reporter))
    after = named_tensors(session.module)
    if before != {name: t.shape for name, t in after.items()}:
        differing = sorted(before.keys() ^ after.keys()) or ["the shape of one"]
        raise OperatorError(
            f"the task's train(context) changed the tensors of context.model ({differing[0]}): remove wrappers "
            "before it returns"
        )
    for name, parameter in session.module.named_parameters():
        parameter.requires_grad_(trains[name])
        parameter.grad = None
    total, count = ranks.sum([reporter.loss, reporter.examples])
    if count:
        found = {**found, TRAIN_LOSS: (total, count)}
    if ranks.rank == 0:
        write_update(session.model.trained(job), job.model, job.update)
        if session.model.local:
            write_own(job, LOCAL, session.model.local)
    seconds = monotonic() - started
    return Result(update=job.update, examples=examples, steps=reporter.step, metrics=found, seconds=seconds)


def _context(session: Session, job: Job, split: str, reporter: Reporter) -> TrainContext:
    ranks = session.ranks
    return TrainContext(
        model=session.module,
        data=session.data(split),
        device=ranks.device,
        rank=ranks.rank,
        world=ranks.world,
        round=job.round,
        rounds=job.rounds,
        client=job.client,
        seed=derive_seed("job", job.seed, job.round, job.client, session.mesh.seat),
        settings=job.train,
        steps=reporter.steps,
        checkpoint=_folder(job) if split == "train" else None,
        reporter=reporter,
    )


def measures_by_itself(task: Task) -> Callable[..., Any] | None:
    """The task's `evaluate(context)`, if it has one; a method with other parameters is something else."""
    measure = optional(task, "evaluate")
    if measure is None or isinstance(task, nn.Module):
        return None
    required = [p for p in inspect.signature(measure).parameters.values() if p.default is p.empty]
    return measure if len(required) == 1 else None


def measure_by_itself(session: Session, job: Job, reporter: Reporter | None = None, split: str = "test") -> Totals:
    """The result of the task's `evaluate` for a split; empty without one."""
    measure = measures_by_itself(session.task)
    if measure is None:
        return {}
    context = _context(session, job, split, reporter or Reporter(steps=0, report=None, stop=None, until=None))
    context.model.eval()
    with torch.no_grad(), session.evaluating():
        given: Any = measure(context)
    if not isinstance(given, Mapping) or not all(isinstance(v, tuple) and len(v) == 2 for v in given.values()):
        raise OperatorError("the task's evaluate(context) must give a dict of pairs: {name: (sum, count)}")
    return {str(name): (float(total), float(count)) for name, (total, count) in given.items()}


def validate(session: Session, job: Job, watch: Watch, reporter: Reporter | None = None) -> Totals:
    """The job's validation metrics; empty if it has none, or the site has no validation data."""
    names = on_validation(job.metrics)
    totals = Totals()
    if not names or (dataset := session.data("validation")) is None:
        return totals
    own = measures_by_itself(session.task)
    job = replace(job, metrics=names)
    has_loss = optional(session.task, "loss") or optional(session.task, "criterion")
    if has_loss and not (own and trains_by_itself(session.task)):
        watch.steps += evaluation_batches(job, dataset, session.mesh)
        totals = evaluate(session, job, dataset, watch)
    if own and not session.mesh.splits_model:
        totals |= measure_by_itself(session, job, reporter, "validation")
    return {VALIDATION + name: totals[name] for name in names if name in totals}


def _folder(job: Job) -> Path | None:
    if job.checkpoint is None or not job.checkpoint_s:
        return None
    folder = job.checkpoint / f"task-{job.digest[:16]}"
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def _check(job: Job) -> None:
    """Raise OperatorError for settings that only the engine's loop supports."""
    plan = job.parallel
    wanted = [f"train.{name}" for name in BY_THE_LOOP if getattr(job.train, name) != getattr(Train(), name)]
    wanted += ["strategy.mu"] if job.mu else []
    wanted += [f'strategy.name = "{job.algorithm}"'] if job.algorithm != "plain" else []
    wanted += [f"parallel.{name}" for name in ("shard", "tensor", "pipeline") if getattr(plan, name) > 1]
    wanted += [f'parallel.reduce = "{plan.reduce}"'] if plan.reduce != "allreduce" else []
    wanted += ['dp.mode = "local"'] if job.dp.mode == "local" else []
    if wanted:
        raise OperatorError(
            f"only Murmur's own training loop supports {', '.join(wanted)}, and this task has a train(context): "
            "remove the setting, or define loss instead"
        )
