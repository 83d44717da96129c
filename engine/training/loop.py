"""Runs a job on one rank: loads, evaluates and trains the version, and writes the update.

Used by the ranks of a trainer and by simulations.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass, field, replace
from time import monotonic
from typing import Any, cast

from torch.utils.data import Dataset

from murmur.aggregation.algorithm.base import Algorithm
from murmur.protocol.data_names import FoundNames
from murmur.protocol.evaluation.question import Question, evaluation_question
from murmur.protocol.messages import TRAIN_LOSS
from murmur.protocol.metrics import Totals
from murmur.protocol.omitted import Omitted
from murmur.protocol.recipes.inputs import Feature
from murmur.protocol.recipes.pace import Loader, Pace
from murmur.protocol.run_kinds import RunKind

from ..checks.checklist import run_checks
from ..compute.cuda_rules import explaining_devices
from ..compute.devices import free_gpu_memory
from ..compute.lending import returning_lent_modules
from ..compute.randomness import derive_seed, seeded
from ..compute.ranks import Ranks, out_of_memory
from ..data.batches import PoissonSchedule, Schedule
from ..data.omitted import read_omitted
from ..data.sources import example_count
from ..local.drift import drift_totals
from ..local.outputs import write_outputs
from ..local.passes import count_batches_once, pace_of
from ..local.rule import LocalOutcome
from ..local.shared_statistics import widen_variances
from ..model.tensor_roles import shared_kinds
from ..parallel.mesh import Mesh
from ..session import Session
from ..task.check_result import yellow
from ..task.job import Job, JobProgress, Result
from ..task.kind import TaskKind, input_kind_of, is_script, kind_of
from ..task.task import Task, reporting_progress, task_imports
from .checkpoint import Checkpoints
from .custom_algorithm import EngineSite, compute, custom_algorithm
from .custom_loop import (
    custom_evaluate_of,
    run_custom_evaluate,
    run_custom_loop,
    validate,
)
from .divergence import explaining_divergence
from .dpsgd import dpsgd
from .evaluation import evaluate, evaluation_batches
from .evaluation_round import evaluation_round
from .final_data import measured_test
from .own_randomness import own_randomness
from .progress_watch import Watch, probe_counter
from .rank_training import train_model, training_data
from .shared_round import shared_round
from .site_rows import unrecorded_rows
from .task_settings import complete_job
from .worker import Worker

NOT_CORRECTED = yellow(
    "training",
    "this site's [parallel] gives its processes different weights, so it trains as with FedAvg instead of auto",
    'use only parallel.data with reduce = "allreduce", if the model fits',
)


def run_job(
    task: Task,
    job: Job,
    *,
    group: Ranks | None = None,
    session: Session | None = None,
    report: Callable[[JobProgress], None] | None = None,
    stop: Callable[[], bool] | None = None,
) -> Result:
    """Evaluate the job's version on the task's split "test", train from it if requested, and write the update.

    A killed job resumes from its last checkpoint, if it has any, with the same result. With train.micro_batch
    "auto", a job that runs out of memory starts over with half as many examples per micro-batch.

    In one process, the same job always gives the same result, bit-identical on a CPU and within rounding on a GPU: all
    random choices are derived from the job's seed, round, client and secret, and the global generators are restored
    afterwards. With dp.mode "local", batches and noise instead come from the operating system for each start, because
    reproducible noise could be subtracted.

    Args:
        task: The model, data and loss.
        job: The version to start from, the settings, and the path for the update.
        group: The ranks that train together, each of which calls this with the same job. By default, only this
            process.
        session: Keeps model and data between jobs, and has its own group.
        report: Called on rank 0 about once a second.
        stop: Called between batches. Only the answer on rank 0 counts.

    Raises:
        Cancelled: `stop` returned True. Every rank raises it.
        OperatorError: The task or the settings have an error.
        BadUpdate: The model's file is broken.
    """
    session = session or Session(group)
    # Report progress during the work before the first batch, which would otherwise look like a hang.
    on_progress = probe_counter(report) if report and session.ranks.rank == 0 else None

    while True:
        try:
            with reporting_progress(on_progress), explaining_devices(), returning_lent_modules():
                # Replace a train.micro_batch of "auto" by a number, which `shrink` below halves.
                fitted_job = session.micro_batch.fit(job, session.ranks.world)
                with explaining_divergence(session, fitted_job):
                    return _run_attempt(_Attempt(task, fitted_job, session, report, stop))
        except (MemoryError, RuntimeError) as error:
            # Only a single process can decide this; ranks of a trainer get a number.
            if session.ranks.world > 1 or not out_of_memory(error) or not session.micro_batch.shrink(job, 1):
                raise
        free_gpu_memory()


@dataclass
class _Attempt:
    """One attempt at a job, with the arguments of `run_job`."""

    task: Task
    job: Job
    session: Session
    report: Callable[[JobProgress], None] | None
    stop: Callable[[], bool] | None
    started: float = field(default_factory=monotonic)

    @property
    def seconds(self) -> float:
        return monotonic() - self.started

    @property
    def mesh(self) -> Mesh:
        return Mesh.of(self.job.parallel, self.session.ranks)

    def seeded(self) -> AbstractContextManager[None]:
        """Return a context in which the global generators have this rank's seed for the job."""
        job = self.job
        seed = derive_seed("job", job.seed, job.round, job.client, self.mesh.seed_index)
        return seeded(seed, self.session.ranks.device)

    def watch(self, batches: int) -> Watch:
        return Watch(self.session.ranks, batches, self.report, self.stop)

    def test_batches(self) -> int:
        return evaluation_batches(*measured_test(self.session, self.job), self.session.mesh)

    def test_examples(self) -> int:
        test = self.session.data("test")
        return example_count(test)


def _run_attempt(attempt: _Attempt) -> Result:
    if attempt.job.run_kind is RunKind.EVALUATION:
        input_kind_of(attempt.task).require(Feature.EVALUATION)
    if attempt.job.run_kind is RunKind.SHARED:
        return shared_round(attempt.task, attempt.job, attempt.session)
    match kind_of(attempt.task):
        case TaskKind.WORKER:
            return _run_worker(attempt)
        case TaskKind.DATA_ONLY:
            return compute(attempt.task, attempt.job, attempt.session, attempt.started)
        case TaskKind.CUSTOM_LOOP | TaskKind.PLAIN:
            return _run_with_model(attempt)


def _run_worker(attempt: _Attempt) -> Result:
    job = attempt.job
    ranks = attempt.session.ranks
    worker = cast(Worker, attempt.task)
    numpy_noise = job.kind == "train" and getattr(worker, "has_local_dp_mod", False)
    with attempt.seeded(), own_randomness(attempt.session, job, "work", numpy_noise=numpy_noise):
        result = worker.work(job, ranks, attempt.report if ranks.rank == 0 else None, attempt.stop)
    attempt.session.findings.add(*result.findings)
    return result


def _run_with_model(attempt: _Attempt) -> Result:
    """Load the job's version into the task's model, and evaluate or train it."""
    task = attempt.task
    session = attempt.session
    algorithm = custom_algorithm(attempt.job, task)
    if algorithm is not None:
        attempt.job = replace(attempt.job, checkpoint=None)  # its own code runs before and between trainings
        if question := evaluation_question(attempt.job.custom):
            return _run_evaluation_round(attempt, algorithm, question)

    job = attempt.job
    checkpoints = Checkpoints(job, session.ranks, parts=attempt.mesh.splits_model)
    with task_imports(task), attempt.seeded(), closing(checkpoints):
        _give_pace(task, job)
        session.load(task, job)
        if job.kind == "inspect":  # it only counts the training examples
            _, examples = training_data(session, job)
            return Result(update=None, examples=examples, steps=0, metrics={}, seconds=attempt.seconds)

        session.data("test")  # reads the training data too
        if other_rows := unrecorded_rows(session, job):
            return other_rows
        if job.run and job.kind == "train":  # at a real site; a simulation compares its clients before round 1
            _announce_review(session, attempt.report)
        job = attempt.job = complete_job(session, job)
        run_checks(session, job)
        if kind_of(task) is TaskKind.CUSTOM_LOOP:
            return _run_custom_loop(attempt)

        site = EngineSite(algorithm, job, session, has_model=True) if algorithm is not None else None
        if job.kind != "train":
            return _only_evaluate(attempt, site)
        if site is not None:
            return _train_by_algorithm(attempt, site)
        if _only_measures(session, job):
            return _send_empty_update(attempt)
        return _train(attempt, checkpoints)


def _give_pace(task: Task, job: Job) -> None:
    """Tell a script the length of its epochs."""
    if is_script(task):
        task.use_pace(pace_of(job))


def _run_evaluation_round(attempt: _Attempt, algorithm: Algorithm, question: Question) -> Result:
    task = attempt.task
    job = attempt.job
    session = attempt.session
    with task_imports(task), seeded(job.seed, session.ranks.device):
        session.set_task(task, job.client)
        if job.round == 1 and not job.only_predicts and (other_rows := unrecorded_rows(session, job)):
            return other_rows
        result = evaluation_round(algorithm, question, task, job, session, attempt.watch(batches=0))
        if job.round == 1:  # only this round reads the data
            _announce_omitted(session, read_omitted(task), attempt.report)
    return result


def _run_custom_loop(attempt: _Attempt) -> Result:
    job = attempt.job
    session = attempt.session
    test = session.data("test")
    watch = attempt.watch(attempt.test_batches())
    examples = attempt.test_examples()
    if job.kind == "train":
        _, examples = training_data(session, job)

    def evaluate_by_engine() -> Totals:
        return evaluate(session, job, test, watch) if test is not None else Totals()

    return run_custom_loop(session, job, examples, evaluate_by_engine, attempt.report, attempt.stop)


def _only_evaluate(attempt: _Attempt, site: EngineSite | None) -> Result:
    metrics = _measure(attempt.session, attempt.job, site, attempt.watch(attempt.test_batches()))
    return Result(update=None, examples=attempt.test_examples(), steps=0, metrics=metrics, seconds=attempt.seconds)


def _send_empty_update(attempt: _Attempt) -> Result:
    """Evaluate at a site without training data, and write an update of zeros that has no weight."""
    evaluated = _only_evaluate(attempt, site=None)
    write_outputs(attempt.session, attempt.job, LocalOutcome())
    return replace(evaluated, update=attempt.job.update, examples=0, seconds=attempt.seconds, only_measured=True)


def _train_by_algorithm(attempt: _Attempt, site: EngineSite) -> Result:
    """Evaluate, and let a custom algorithm train and write the update."""
    job = attempt.job
    _, examples = _begin_training(attempt.session, job)
    watch = attempt.watch(attempt.test_batches())
    metrics = _measure(attempt.session, job, site, watch)
    steps, training_metrics = site.work(examples, watch)
    metrics = {**metrics, **training_metrics}
    result = Result(update=job.update, examples=examples, steps=steps, metrics=metrics, seconds=attempt.seconds)
    return replace(result, round_rows=steps * job.train.batch_size)


def _train(attempt: _Attempt, checkpoints: Checkpoints) -> Result:
    """Evaluate, train with the engine's own loop, and write the update."""
    job = attempt.job
    session = attempt.session
    test_batches = attempt.test_batches()
    dataset, examples = _begin_training(session, job)
    schedule = _schedule(session, job, dataset, examples)

    checkpoint = checkpoints.find(session.model.held, examples)
    watch = attempt.watch(test_batches + schedule.steps)
    if checkpoint is not None:  # it has the metrics of the incoming version
        watch.skip(test_batches + checkpoint.step)
        metrics = checkpoint.metrics
    else:
        metrics = _measure(session, job, site=None, watch=watch)

    with dpsgd(session, job, dataset) as private:
        trained = train_model(
            session, job, dataset, schedule, watch=watch, checkpoints=checkpoints, metrics=metrics, private=private
        )

    session.mesh.average(session.model.statistics)
    count_batches_once(session.module.named_buffers(), job, schedule.passes)
    widen_variances(session.module, dict(session.module.named_buffers()), job)
    write_outputs(session, job, trained.outcome)
    session.rebalance()
    loss_sum, loss_count = trained.loss
    signals = drift_totals(job, trained.first_loss, loss_sum / (loss_count or 1))
    if schedule.passes != 1 and loss_count:  # the counts of partial passes would show the sites' sizes
        loss_sum *= job.train.epochs * examples / loss_count
        loss_count = job.train.epochs * examples
    return Result(
        update=job.update,
        examples=examples,
        steps=trained.steps,
        metrics={**metrics, **signals, TRAIN_LOSS: (loss_sum, loss_count)},
        seconds=attempt.seconds,
        effective_steps=trained.outcome.effective_steps,
        round_rows=trained.steps * job.train.batch_size,
    )


def _begin_training(session: Session, job: Job) -> tuple[Dataset[Any], int]:
    """Return the training data with its size, and delete the local state that an earlier start of the job wrote."""
    dataset, examples = training_data(session, job)
    if session.ranks.rank == 0:
        job.own_after.unlink(missing_ok=True)
    return dataset, examples


def _announce_review(session: Session, report: Callable[[JobProgress], None] | None) -> None:
    """Give the agent the names that the sites compare, and the numbers of omitted examples."""
    review = session.loaded.review
    if session.ranks.rank == 0:
        announce_names(review.found_names(shared_kinds(session.task, session.module)), report)
    _announce_omitted(session, review.omitted, report)


def announce_names(found: FoundNames, report: Callable[[JobProgress], None] | None) -> None:
    if report and found != FoundNames():
        report(JobProgress(step=0, steps=0, loss=0.0, examples_per_s=0.0, names=found.model_dump(mode="json")))


def _announce_omitted(session: Session, omitted: Omitted, report: Callable[[JobProgress], None] | None) -> None:
    """Give the agent the numbers of examples that the task has left out or cut, if there are any."""
    if report and session.ranks.rank == 0 and omitted != Omitted():
        report(JobProgress(step=0, steps=0, loss=0.0, examples_per_s=0.0, omitted=omitted.model_dump()))


def _only_measures(session: Session, job: Job) -> bool:
    """Return whether the site has only test data, and the round allows an update of zeros without weight."""
    allows_empty_update = job.method.is_plain and job.dp.mode == "off"
    return allows_empty_update and session.data("test") is not None and session.data("train") is None


def _measure(session: Session, job: Job, site: EngineSite | None, watch: Watch) -> Totals:
    """Evaluate the version on the site's held-out data; a custom algorithm may first load the site's weights."""
    test_job, test = measured_test(session, job)
    with nullcontext() if site is None else site.own_weights():
        totals = validate(session, job, watch)
        if site is not None:
            totals |= site.measure_training_data(watch)
        if test is None:
            return totals

        totals = evaluate(session, test_job, test, watch) | totals
        if custom_evaluate_of(session.task) and not session.mesh.splits_model:
            task_totals = run_custom_evaluate(session, job)
            totals |= {name: pair for name, pair in task_totals.items() if name in job.metrics}
        return totals


def _schedule(session: Session, job: Job, dataset: Dataset[Any], examples: int) -> Schedule | PoissonSchedule:
    """Return the training's steps: by Poisson sampling under local differential privacy, otherwise by epochs."""
    if job.dp.mode != "local":
        if pace := pace_of(job):
            return _paced_schedule(session, job, dataset, examples, pace)
        return session.schedule(job, dataset, examples)
    session.loaded.sampler_for(job, dataset)  # refuse settings without valid privacy accounting
    return PoissonSchedule(job, examples, session.ranks, session.ranks.secret())


def _paced_schedule(session: Session, job: Job, dataset: Dataset[Any], examples: int, pace: Pace) -> Schedule:
    """Return the steps of `auto`. The rounds of an epoch continue the orders of its first."""
    first_round = job.round - job.place.part
    schedule = session.schedule(replace(job, round=first_round), dataset, examples)
    train = job.train
    batches = schedule.steps_per_pass
    loader = Loader(examples=examples, batches=batches, batch_size=train.batch_size, drops_last=train.drop_last)
    plan = pace.plan(loader, job.place.part)
    if not job.parallel.has_common_steps:  # without the correction, more steps would only drift further
        session.findings.add(NOT_CORRECTED)
        return replace(schedule, repeated_steps=min(plan.size, loader.batches), skipped=plan.skipped_batches())
    if job.train.steps:
        return schedule
    return replace(schedule, repeated_steps=plan.size, skipped=plan.skipped_batches())
