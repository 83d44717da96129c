"""Runs tasks with custom training loops: the engine loads the version and writes the update.

version ── model on its device ── task.train(context) ── trained minus incoming
"""

import os
import secrets
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from time import monotonic
from typing import Any

import torch
from torch import nn

from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import TRAIN_LOSS, Device
from murmur.protocol.metrics import VALIDATION, Totals, on_validation
from murmur.protocol.recipes.training import Train
from murmur.protocol.system.callables import signature_of

from ..compute.devices import device_kind
from ..compute.undo import untraced
from ..data.sources import example_count
from ..local.correction import Correction
from ..local.outputs import write_outputs
from ..local.rule import LocalOutcome
from ..model.files import named_tensors
from ..parallel.script_model import ScriptModel
from ..session import Session
from ..task.check_result import Report as Findings
from ..task.job import Cancelled, Job, JobProgress, Result
from ..task.kind import TaskKind, input_kind_of, is_script, kind_of
from ..task.task import Task, optional
from .evaluation import evaluate, evaluation_batches
from .kept import Kept, Stateful
from .opacus_hooks import replacing_opacus_hooks
from .own_randomness import own_randomness, own_seed
from .progress_watch import Watch
from .rank_totals import add_over_ranks

REPORT_EVERY_S = 1.0
# What Accelerate, and thus the Hugging Face Trainer, leaves on a model that it has prepared for mixed precision.
ACCELERATE_ATTRIBUTES = ("forward", "_original_forward", "_is_accelerate_prepared")
Report = Callable[[JobProgress], None] | None
StopCheck = Callable[[], bool] | None


@dataclass(kw_only=True)
class TrainContext:
    """The argument of a task's `train(context)` and `evaluate(context)`, on every rank.

    Attributes:
        model: The task's model with the round's version, on `device` and not wrapped. The update is the change of
            rank 0's model when `train` returns.
        data: The task's own data for the split to train or evaluate on.
        device: Where this process computes.
        rank: This process's number, from 0.
        world: The number of processes that train together.
        round: The round's number, from 1.
        rounds: The run's number of rounds.
        client: The site's name.
        seed: A seed for generators that the loop creates. The global ones of torch, numpy and Python are already
            seeded. At a real site, all of these are secret.
        settings: The recipe's `train`, from which `lr` and `steps` are taken.
        steps: The number of optimizer steps for this data.
        checkpoint: A folder for files with which a killed client can resume the same round, or None.
        run: The run's id, at a real site.
        mu: The strength of FedProx's proximal term, which only a script's loop gets.
        controls: What the run's method has left after a script's training.
        round_rows: As in `Result`, after a script's training.
        signals: Those of `SIGNALS` that a script has.
        noise: As in `Result`.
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
    run: str = ""
    mu: float = 0.0
    kept: Kept = field(default_factory=Kept)
    findings: Findings = field(default_factory=Findings)
    job: Job | None = field(default=None, repr=False)
    controls: LocalOutcome | None = field(default=None, repr=False)
    round_rows: int = field(default=0, repr=False)
    signals: Totals = field(default_factory=dict[str, tuple[float, float]], repr=False)
    noise: dict[str, Any] | None = field(default=None, repr=False)

    @property
    def lr(self) -> float:
        return self.settings.lr

    def report(self, step: int, loss: float, examples: int = 1) -> None:
        """Report a completed step with the mean loss over its examples. It is a heartbeat, and determines train_loss.

        Raises:
            Cancelled: The training must end. Do not catch it.
        """
        self.reporter.record_step(step, loss, examples)

    def keep(self, *objects: Stateful) -> None:
        """Continue with the state that these objects had after the site's last round, even after a restart.

        They need `state_dict` and `load_state_dict`, as optimizers and schedulers have. Name them in the same order in
        each round. Of several processes, all get the state of the first.
        """
        for kept in objects:
            self.kept.add(kept)

    @property
    def over(self) -> bool:
        """Whether the site's time limit (`train_s`) has passed: stop then, and the current model is sent."""
        return self.reporter.deadline is not None and monotonic() >= self.reporter.deadline


@dataclass(kw_only=True)
class Reporter:
    """Counts a training's steps and losses, reports them once a second, and cancels it on request."""

    steps: int
    report: Report
    stop: StopCheck
    deadline: float | None
    device: Device = ""
    step: int = 0
    loss_sum: float = 0.0
    examples: float = 0.0
    last_report_time: float = field(default_factory=monotonic)

    def record_step(self, step: int, loss: float, examples: int) -> None:
        """Add a step's mean loss to the totals, raise Cancelled on request, and report progress if that is due."""
        self.step = max(self.step, step)
        self.loss_sum += float(loss) * examples
        self.examples += examples
        if self.stop is not None and self.stop():
            raise Cancelled(f"stopped after {self.step} of {self.steps} steps")

        if self.report is None:
            return
        is_due = monotonic() - self.last_report_time >= REPORT_EVERY_S
        is_first_or_last = self.step in (1, self.steps)
        if is_due or is_first_or_last:
            self.last_report_time = monotonic()
            self.report(
                JobProgress(step=self.step, steps=self.steps, loss=float(loss), examples_per_s=0.0, device=self.device)
            )


def run_custom_loop(
    session: Session, job: Job, examples: int, metrics: Callable[[], Totals], report: Report, stop: StopCheck
) -> Result:
    """Evaluate the version. If the job trains, also run the task's own loop, and write the update on rank 0.

    Args:
        session: The session, which has loaded the task and the round's version.
        job: The job to run.
        examples: The number of examples that the result reports.
        metrics: Runs the engine's evaluation, which is used for a task with a loss and no `evaluate`.
        report: Receives the progress on rank 0.
        stop: Tells whether to cancel. A single process checks it at each report; several are killed instead.

    Raises:
        OperatorError: The job has settings that only the engine's loop supports, or the task's loop changed which
            tensors the model has.
    """
    started = monotonic()
    ranks = session.ranks
    task = session.task
    if job.kind == "train":
        input_kind_of(task).require_training(job.train, job.mu, job.method, job.parallel, job.dp)

    steps = job.train.steps_over(examples)
    reporter = Reporter(
        steps=steps,
        report=report if ranks.rank == 0 else None,
        stop=stop if ranks.world == 1 else None,
        deadline=monotonic() + job.train_s if job.train_s else None,
        device=device_kind(ranks.device),
    )
    if ranks.world > 1:  # as with torchrun; the process group already exists
        variables = {"RANK": ranks.rank, "LOCAL_RANK": ranks.local, "WORLD_SIZE": ranks.world}
        os.environ.update({name: str(value) for name, value in variables.items()})

    has_test = session.data("test") is not None and not (is_script(task) and job.only_ends)
    totals = run_custom_evaluate(session, job, reporter) if has_test else {}
    if custom_evaluate_of(task) is None and _has_loss(task):
        totals = metrics()
    totals |= validate(session, job, Watch(ranks, 0, report, stop), reporter)
    if job.kind != "train":
        if is_script(task) and not job.holds_end:
            task.end(_make_context(session, job, "test", reporter))
        return Result(update=None, examples=examples, steps=0, metrics=totals, seconds=monotonic() - started)

    context = _run_task_loop(session, job, reporter)
    outcome = context.controls or _uncorrected_outcome(session, job)
    loss_sum, loss_count = ranks.sum([reporter.loss_sum, reporter.examples])
    if loss_count:
        totals = {**totals, TRAIN_LOSS: (loss_sum, loss_count)}
    totals = {**totals, **context.signals}

    if isinstance(session.model, ScriptModel):  # the script's own process has written the outputs
        session.model.check_unsent(job)
    else:
        write_outputs(session, job, outcome, context.kept.state_after(job.round) if ranks.rank == 0 else None)
    seconds = monotonic() - started
    return Result(
        update=job.update,
        examples=examples,
        steps=reporter.step,
        metrics=totals,
        seconds=seconds,
        effective_steps=outcome.effective_steps,
        round_rows=context.round_rows,
        noise=context.noise,
    )


def _uncorrected_outcome(session: Session, job: Job) -> LocalOutcome:
    """Return what a loop sends that has corrected no gradients. Whoever started the run may not have known its kind."""
    if not job.method.has_controls_file or session.ranks.rank:
        return LocalOutcome()
    return LocalOutcome(tensors=Correction(job, {}).finish(steps=0).tensors)


def _run_task_loop(session: Session, job: Job, reporter: Reporter) -> TrainContext:
    """Call the task's `train(context)`, then clear the gradients and restore which parameters are frozen.

    Raises:
        OperatorError: The loop changed the names or shapes of the model's tensors.
    """
    shapes_before = {name: tensor.shape for name, tensor in named_tensors(session.module).items()}
    required_grad = {name: parameter.requires_grad for name, parameter in session.module.named_parameters()}
    session.model.train()
    job.own_after.unlink(missing_ok=True)  # the new local state that an earlier start of this job may have written

    task: Any = session.task  # `train` is optional, so Task does not declare it
    context = _make_context(session, job, "train", reporter)
    purpose = _purpose(session, "train")
    if _has_checkpoint(session, context):  # the loop must not add the noise of its first steps again
        purpose += secrets.token_hex()
    randomness = own_randomness(session, job, purpose)
    with torch.enable_grad(), _removing_library_changes(session), replacing_opacus_hooks(session.module), randomness:
        task.train(context)

    shapes_after = {name: tensor.shape for name, tensor in named_tensors(session.module).items()}
    if shapes_before != shapes_after:
        differing = sorted(shapes_before.keys() ^ shapes_after.keys()) or ["the shape of one"]
        raise OperatorError(
            f"the task's train(context) changed the tensors of context.model ({differing[0]}): remove wrappers "
            "before it returns"
        )

    for name, parameter in session.module.named_parameters():
        parameter.requires_grad_(required_grad[name])
        parameter.grad = None
    return context


def _purpose(session: Session, split: str) -> str:
    """Return what a call's random numbers are for. The same noise on more or fewer examples could be subtracted."""
    return f"{split} with {example_count(session.data(split))} examples"


def _has_checkpoint(session: Session, context: TrainContext) -> bool:
    """Return whether an earlier start of the job has left a file for any rank. All ranks call it."""
    has_file = context.checkpoint is not None and any(path.is_file() for path in context.checkpoint.rglob("*"))
    return bool(session.ranks.sum([has_file])[0])


@contextmanager
def _removing_library_changes(session: Session) -> Generator[None]:
    """Undo what training libraries leave on the model, which the next job uses again.

    Lightning moves it to the CPU, and may change its dtype. Accelerate wraps its `forward` in autocast: with one rank,
    later jobs would keep the first precision, and with several, each round would add a wrapper.
    """
    attributes = vars(session.module)
    original = {name: attributes[name] for name in ACCELERATE_ATTRIBUTES if name in attributes}
    dtypes = {name: tensor.dtype for name, tensor in _own_tensors(session.module)}
    try:
        yield
    finally:
        for name in ACCELERATE_ATTRIBUTES:
            attributes.pop(name, None)
        attributes.update(original)
        session.module.to(session.ranks.device)
        for name, tensor in _own_tensors(session.module):
            if dtypes.get(name, tensor.dtype) != tensor.dtype:
                tensor.grad = None
                tensor.data = tensor.data.to(dtypes[name])


def _own_tensors(module: nn.Module) -> list[tuple[str, torch.Tensor]]:
    return [*module.named_parameters(), *module.named_buffers()]


def _has_loss(task: Task) -> bool:
    return bool(optional(task, "loss") or optional(task, "criterion"))


def _make_context(session: Session, job: Job, split: str, reporter: Reporter) -> TrainContext:
    """Return the argument for the task's `train` or `evaluate`. Only training gets a checkpoint folder."""
    ranks = session.ranks
    return TrainContext(
        model=session.module,
        data=session.loaded.own_data(split),
        device=ranks.device,
        rank=ranks.rank,
        world=ranks.world,
        round=job.round,
        rounds=job.rounds,
        client=job.client,
        seed=own_seed(session, job, _purpose(session, split)),
        settings=job.train,
        steps=reporter.steps,
        checkpoint=_checkpoint_folder(job) if split == "train" else None,
        reporter=reporter,
        run=job.run,
        mu=job.mu,
        kept=Kept(job.own if split == "train" else None),
        findings=session.findings,
        job=job,
    )


def custom_evaluate_of(task: Task) -> Callable[..., Any] | None:
    """Return the task's `evaluate(context)`, or None. A method with other required parameters does not count."""
    measure = optional(task, "evaluate")
    if measure is None or isinstance(task, nn.Module):
        return None
    parameters = signature_of(measure).parameters.values()
    required = [parameter for parameter in parameters if parameter.default is parameter.empty]
    return measure if len(required) == 1 else None


def run_custom_evaluate(session: Session, job: Job, reporter: Reporter | None = None, split: str = "test") -> Totals:
    """Return the site's metrics from the task's `evaluate(context)`; empty if it has none. All ranks call it."""
    measure = custom_evaluate_of(session.task)
    if measure is None:
        return {}

    reporter = reporter or Reporter(steps=0, report=None, stop=None, deadline=None)
    context = _make_context(session, job, split, reporter)
    randomness = own_randomness(session, job, _purpose(session, split))
    with torch.no_grad(), untraced(session.state(evaluation=True)), _removing_library_changes(session), randomness:
        session.eval()
        totals: Any = measure(context)

    if not isinstance(totals, Mapping) or not all(_is_pair(total) for total in totals.values()):
        raise OperatorError("the task's evaluate(context) must give a dict of pairs: {name: (sum, count)}")
    pairs = {str(name): (float(total), float(count)) for name, (total, count) in totals.items()}
    return add_over_ranks(pairs, example_count(session.data(split)), session.ranks)


def _is_pair(value: Any) -> bool:
    return isinstance(value, tuple) and len(value) == 2


def validate(session: Session, job: Job, watch: Watch, reporter: Reporter | None = None) -> Totals:
    """Return the job's validation metrics; empty if it has none, or if the site has no validation data.

    The engine computes them if the task has a loss, unless the task both trains and evaluates by itself. The task's
    `evaluate(context)` adds to these and overrides them, unless the model is split.
    """
    # The recipe's "validation.loss" becomes "loss" here. The result has the prefix again.
    names = on_validation(job.metrics)
    totals = Totals()
    dataset = session.data("validation") if names else None
    if dataset is None:
        return totals

    task_evaluate = custom_evaluate_of(session.task)
    job = replace(job, metrics=names)
    if _has_loss(session.task) and not (task_evaluate and kind_of(session.task) is TaskKind.CUSTOM_LOOP):
        watch.steps += evaluation_batches(job, dataset, session.mesh)
        totals = evaluate(session, job, dataset, watch)
    if task_evaluate and not session.mesh.splits_model:
        totals |= run_custom_evaluate(session, job, reporter, "validation")
    return {VALIDATION + name: totals[name] for name in names if name in totals}


def _checkpoint_folder(job: Job) -> Path | None:
    """Create and return the folder for the task's own checkpoints, or return None if checkpoints are off."""
    if job.checkpoint is None or not job.checkpoint_s:
        return None
    folder = job.checkpoint / f"task-{job.digest[:16]}"
    folder.mkdir(parents=True, exist_ok=True)
    return folder
