"""Runs the job of a simulated cohort, and turns its clients' results into a mean, with or without masks."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory

from murmur.aggregation.weighted_sum import Contribution, HeldContribution, check_finite
from murmur.engine.task.job import Result
from murmur.engine.task.late_result import late_result
from murmur.engine.task.updates import clip_held_update, clip_update, weight_of
from murmur.privacy.dp.accounting import PrivacyEvent
from murmur.privacy.dp.local_training import training_event
from murmur.protocol.errors import RangeTooNarrow
from murmur.protocol.messages import Assignment
from murmur.protocol.recipe import Recipe
from murmur.protocol.tensors import Layout, read_layout, write_chunks
from murmur.protocol.wire import write_bf16_update
from murmur.rounds.algorithms import VisibleResults
from murmur.rounds.steps import (
    ClientUpdate,
    Mean,
    can_sum_incrementally,
    mean_of_sum,
    mean_of_updates,
)

from .backends.base import CohortJob, CohortTrainer, has_plain_rounds
from .backends.jobs import metric_totals
from .blame import blame_client
from .federation import Federation
from .kept_results import KeptResults
from .masking import Keys, MaskedRound
from .progress import SUM_FOLDER_PREFIX
from .worlds.runner import WorldRunner, group_by_work, mean_of_parts, split_where_work_changes
from .worlds.schedules import Plan


class CohortRunner:
    """Lets a backend run a cohort's job, and does with the results what agents and the coordinator would.

    Attributes:
        spent: Each client's own privacy events, with local differential privacy.
        visible_results: The individual clients' results in the last job, if the algorithm looks at them.
    """

    def __init__(
        self,
        federation: Federation,
        recipe: Recipe,
        folder: Path,
        trainer: CohortTrainer,
        *,
        ideal: bool,
        world_runner: WorldRunner | None,
    ) -> None:
        """Create a runner that writes its temporary files to `folder`. If `ideal`, masked sums skip the masks."""
        self._federation = federation
        self._recipe = recipe
        self._folder = folder
        self._trainer = trainer
        self._world_runner = world_runner
        self._keys = None if ideal else Keys()  # the clients' identities for real masks
        self.spent: dict[str, list[PrivacyEvent]] = {}
        self.visible_results: VisibleResults | None = None

    def plain_mean(self, job: CohortJob, model_layout: Layout, partial_work: Mapping[str, int] | None = None) -> Mean:
        """Run a job without masks, and return the mean of its updates.

        The backend computes the mean itself where it can, which is faster. Individual updates are needed if they are
        clipped, rounded, compared or late, if they are not differences between models, or if the algorithm sees them.

        Args:
            job: The clients and their assignment.
            model_layout: The layout of the newest version.
            partial_work: The number of epochs or steps of each client that does fewer than the recipe says.
        """
        algorithm = self._federation.algorithm
        algorithm_sees_clients = algorithm is not None and algorithm.sees != "sum"
        has_special_updates = job.assignment.custom or job.late or not has_plain_rounds(self._recipe, model_layout)
        if algorithm_sees_clients or has_special_updates:
            layout = job.assignment.sent_layout(model_layout)
            with TemporaryDirectory(prefix=SUM_FOLDER_PREFIX, dir=self._folder) as folder:
                uploads = self._plain_uploads(job, model_layout, partial_work, Path(folder))
                if algorithm is not None and algorithm_sees_clients:
                    # Record the updates for the algorithm's step while they are being summed.
                    self.visible_results = VisibleResults(algorithm=algorithm)
                    update_layout = layout.update(job.assignment.train.wire)
                    uploads = self.visible_results.record_each(uploads, job.cohort, update_layout)
                return mean_of_updates(uploads, job.assignment, self._recipe, layout)

        if not partial_work or self._world_runner is None:
            return self._add_capped_count(self._trainer.mean(job), job)

        # A job has one setting of epochs or steps, so run one job for each amount of work, and combine their means.
        undiscounted_jobs = [(part, 1.0) for part in group_by_work(job, partial_work)]
        return mean_of_parts(self._trainer.mean, undiscounted_jobs, self._world_runner.weight)

    def masked_mean(self, job: CohortJob, model_layout: Layout, kept: KeptResults, plan: Plan | None = None) -> Mean:
        """Run clients whose uploads are masked and summed together, and return the mean from their unmasked sum.

        All clients of the job exchange key shares. In a simulated world, `plan` says which of them then deliver an
        upload, and after how much work; the others drop out. If `kept` has the results of a first sum, nobody trains.

        Raises:
            RangeTooNarrow: The sum must be repeated.
        """
        layout = job.assignment.sent_layout(model_layout)
        masked_round = MaskedRound(job.assignment, layout, self._keys)

        partial_work: dict[str, int] = {}
        if plan is not None:
            masked_round.check_survivors(plan.cohort)  # raises PrivacyRefusal if too few are left to unmask the sum
            job = replace(job, cohort=plan.cohort)
            partial_work = plan.partial

        for client, result in kept.by_client.items() or self._run_clients(job, partial_work):
            with blame_client(client, job.assignment):
                masked_round.upload(client, job.assignment, result)
            kept.take(client, result)

        ring_sum, aux_sum = masked_round.unmask()  # the floating-point values; the weights, metrics and integers
        try:
            return mean_of_sum(ring_sum, aux_sum, job.assignment, self._recipe, layout, summed=len(job.cohort))
        except RangeTooNarrow:
            if not kept.by_client:  # real sites would not train again, so only one training counts
                for client in self.spent.keys() & job.cohort:
                    self.spent[client].pop()
            raise

    def _add_capped_count(self, mean: Mean, job: CohortJob) -> Mean:
        """Add the number of clients above `max_weight` to the mean's facts, because backends do not report it."""
        max_weight = job.assignment.max_weight
        if 1 < max_weight <= mean.total_weight:
            sizes = map(self._federation.training_examples, job.cohort)
            if capped := sum((examples or 0) > max_weight for examples in sizes):
                mean.facts["capped"] = capped
        return mean

    def _plain_uploads(
        self, job: CohortJob, model_layout: Layout, partial_work: Mapping[str, int] | None, folder: Path
    ) -> Iterator[ClientUpdate]:
        """Run the job's clients, and yield each one's metrics and update in the format of a real upload.

        The files are written to `folder`. If updates are summed one by one, each is deleted when the next is requested.
        `partial_work` has the epochs or steps of each client that does fewer than the recipe says.
        """
        layout = job.assignment.sent_layout(model_layout)
        sums_on_arrival = can_sum_incrementally(self._recipe, model_layout)
        only_clips = sums_on_arrival and job.assignment.dp.of_clients and self._federation.algorithm is None
        for client, result in self._run_clients(job, partial_work):
            with blame_client(client, job.assignment):
                if only_clips and result.held_update is not None:
                    upload = _clipped_in_memory(client, result, job.assignment, layout)
                else:
                    upload = _plain_upload(client, _with_file(result, layout, folder), job.assignment, layout, folder)
            yield upload
            if upload.update and sums_on_arrival:
                upload.update.path.unlink()

    def _run_clients(
        self, job: CohortJob, partial_work: Mapping[str, int] | None = None
    ) -> Iterator[tuple[str, Result]]:
        """Yield each client with its result, in order, and record what it spends with local differential privacy.

        `partial_work` has the epochs or steps of each client that does fewer than the recipe says.
        """
        if job.late:
            yield from self._run_with_late_clients(job, partial_work)
            return

        dp = self._recipe.dp
        parts = split_where_work_changes(job, partial_work) if partial_work else (job,)
        for part in parts:
            for client, result in self._trainer.each(part):
                if dp.mode == "local" and result.any_update is not None:
                    events = self.spent.setdefault(client, [])
                    events.append(training_event(part.assignment.train, dp, result.examples))
                yield client, result

    def _run_with_late_clients(
        self, job: CohortJob, partial_work: Mapping[str, int] | None
    ) -> Iterator[tuple[str, Result]]:
        """Yield the results in the order of the cohort, the late ones as agents would send them."""
        for is_late, clients in groupby(job.cohort, job.late.__contains__):
            if not is_late:
                yield from self._run_clients(replace(job, cohort=[*clients], late={}), partial_work)
                continue
            for client in clients:
                with TemporaryDirectory(prefix=SUM_FOLDER_PREFIX, dir=self._folder) as folder:
                    yield client, self._late_result(job, client, partial_work, Path(folder))

    def _late_result(self, job: CohortJob, client: str, partial_work: Mapping[str, int] | None, folder: Path) -> Result:
        """Run a late client's job of its earlier round, and return what it sends in this one, written to `folder`."""
        earlier_job = job.late[client]
        ((_, result),) = self._run_clients(earlier_job, partial_work)
        trained = _with_file(result, read_layout(job.version), folder)
        sent = late_result(
            trained,
            trained_for=earlier_job.assignment,
            trained_from=earlier_job.version,
            sent_in=job.assignment,
            newest=job.version,
            out=folder / "late",
        )
        assert trained.update is not None
        trained.update.unlink()
        return sent


def _clipped_in_memory(client: str, result: Result, assignment: Assignment, layout: Layout) -> ClientUpdate:
    """Return what `_plain_upload` does under differential privacy, for an update that needs no file."""
    assert result.held_update is not None
    metrics = metric_totals(assignment, result)
    tensors, norm = clip_held_update(result.held_update, layout, assignment.dp.clip_norm)
    held = HeldContribution(client=client, tensors=tensors, weight=weight_of(assignment, result))
    return ClientUpdate(metrics=metrics, update=None, held=held, norm=norm)


def _with_file(result: Result, layout: Layout, folder: Path) -> Result:
    """Return the result with its update in a file. One from memory is written to `folder`, without a sync."""
    if result.held_update is None:
        return result
    path = folder / "held"
    with path.open("wb") as file:
        write_chunks(file, layout.update(), (values.view("u1").data for values in result.held_update.values()))
    return replace(result, update=path, held_update=None)


def _plain_upload(client: str, result: Result, assignment: Assignment, layout: Layout, folder: Path) -> ClientUpdate:
    """Move a client's update to `folder`, clipped for differential privacy or in the wire's dtype, as an agent does.

    Raises:
        BadUpdate: The update or a metric is not finite.
    """
    metrics = metric_totals(assignment, result)
    if result.update is None:  # the client only evaluated
        return ClientUpdate(metrics=metrics, update=None)

    path = folder / f"{client}.safetensors"
    if assignment.dp.of_clients:
        clip_update(result.update, layout, assignment.dp.clip_norm, path)
    elif assignment.train.wire != "fp32":
        write_bf16_update(result.update, layout, path)
    else:
        result.update.rename(path)
    result.update.unlink(missing_ok=True)

    norm = check_finite(path, layout.update(assignment.train.wire))
    update = Contribution(client=client, path=path, weight=weight_of(assignment, result))
    return ClientUpdate(metrics=metrics, update=update, norm=norm)
