"""A job's training on one rank: batches, exchange between ranks, checkpoints, and the time limit."""

import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from time import monotonic
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from murmur.protocol.errors import NoTrainingData, OperatorError
from murmur.protocol.messages import TRAIN_LOSS
from murmur.protocol.metrics import Totals

from ..checks.checklist import run_checks
from ..compute.micro_batch import MicroBatch
from ..compute.precision import autocast
from ..compute.randomness import derive_seed, seeded
from ..compute.ranks import Ranks, Vote
from ..compute.trees import clone_tensors
from ..data.batches import PoissonSchedule, RankStep, Schedule
from ..data.sources import Sets, Stream, example_count
from ..data.stream_reader import STREAM, Bookmark
from ..local.choose import rule_for
from ..local.rule import LocalOutcome, LocalRule
from ..local.shared_statistics import layers_to_freeze
from ..model.compression import Shaping
from ..model.local_state import read_local_state
from ..parallel import whole_batch
from ..parallel.gradient_exchange import Exchange, make_exchange
from ..session import Session
from ..task.job import Job
from ..task.local_state import SCALER
from .checkpoint import Checkpoints, Tally
from .distillation import Teacher
from .dpsgd import DpSgd
from .evaluation import loss_denominators
from .optimizer_step import Stepper
from .progress_watch import Watch
from .round_optimizer import RoundOptimizer, round_optimizer
from .training_step import TrainingStep

log = logging.getLogger(__name__)

# A function of inputs, target and output. It returns a mean, which is added to the task's loss.
Term = Callable[[Any, Any, Any], Tensor]


@dataclass(frozen=True, kw_only=True, slots=True)
class Trained:
    """The results of a training, in addition to the model's new weights.

    Attributes:
        steps: The number of optimizer steps.
        loss: The training loss summed over all steps and ranks, and its denominator.
        first_loss: The mean loss of the first step; 0 if the training has resumed after it.
        outcome: The results of the local algorithm, and the state that the site keeps.
        bookmark: Where the next training continues, if the data is a stream. The outcome's state has it, too.
    """

    steps: int
    loss: tuple[float, float]
    first_loss: float = 0.0
    outcome: LocalOutcome
    bookmark: Bookmark | None = None


def training_data(session: Session, job: Job) -> tuple[Dataset[Any], int]:
    """Return the training data and its number of examples, which is the update's weight, whatever the sampling.

    All ranks call this together, to check that they see the same number of examples.

    Raises:
        NoTrainingData: The site has test data only.
        OperatorError: The data is empty, differs in size between ranks or from what the privacy ledger was charged
            for, or consists of several sets in a pipeline.
    """
    train = session.data("train")
    examples = example_count(train)
    if train is None and session.data("test") is not None:
        raise NoTrainingData().without_data()
    if train is None or not examples:
        raise OperatorError('the task\'s data("train") is empty: this client has nothing to train on')
    if job.expected not in {0, examples}:
        raise OperatorError(
            f"the task's data(\"train\") has {examples} examples, and this site's ledger was charged for "
            f"{job.expected}: the data changed in between"
        )

    smallest_size = session.ranks.minimum(examples)
    largest_size = -session.ranks.minimum(-examples)
    if smallest_size != largest_size:
        raise OperatorError(
            f'the task\'s data("train") has {smallest_size:.0f} examples on one process and {largest_size:.0f} on '
            "another: each takes its part of the same data set, so all need the whole of it"
        )

    if session.model.pipeline is not None and isinstance(train, Sets):
        raise OperatorError(
            "parallel.pipeline takes one data set, of whose examples all have one shape: join several with "
            "torch.utils.data.ConcatDataset, or use parallel.shard or parallel.tensor"
        )
    return train, examples


def train_model(
    session: Session,
    job: Job,
    dataset: Dataset[Any],
    schedule: Schedule | PoissonSchedule,
    *,
    watch: Watch | None = None,
    checkpoints: Checkpoints | None = None,
    metrics: Totals | None = None,
    private: DpSgd | None = None,
    local: LocalRule | None = None,
    term: Term | None = None,
    bookmark: Bookmark | None = None,
) -> Trained:
    """Train the session's model from its current weights, with the settings in `job.train`. No update is written.

    All ranks call this together. Training ends with the schedule, or after at least one step if `job.train_s` passes.

    Args:
        session: The session, which has loaded the model.
        job: The job with the settings and seeds.
        dataset: The training data.
        schedule: Which examples each step uses, from `Session.schedule`.
        watch: Reports progress and cancels the training on request.
        checkpoints: Where to save progress, and to resume from after a kill. By default, nothing is saved.
        metrics: The incoming model's metrics, which checkpoints store.
        private: Clips the gradients and adds noise, for DP-SGD.
        local: The rule for `session.model.shared`. By default, the job's is used.
        term: A term that an algorithm adds to the task's loss.
        bookmark: Where a stream continues. By default, that is where the site's last round stopped.
    """
    ranks = session.ranks
    mesh = session.mesh
    model = session.model
    watch = watch or Watch(ranks, schedule.steps)
    checkpoints = checkpoints or Checkpoints(replace(job, checkpoint=None), ranks, parts=mesh.splits_model)

    rank_exchange = make_exchange(job, ranks, model.parameters)
    run_checks(session, job, trains=True)
    wrapped = session.prepare_training(dataset, job, wrap=rank_exchange.uses_ddp and private is None)
    wrapped.train()
    model.train()
    for layer in layers_to_freeze(session.module, dict(session.module.named_buffers()), job):
        layer.training = False
    teacher = Teacher(session, job.train.distill) if job.train.distill.weight else None

    local = local or rule_for(job, model.shared, has_local_parts=bool(model.local))
    optimizer = round_optimizer(session, job)
    checkpoints.enabled &= optimizer.fits_checkpoints
    stepper = Stepper(model.parameters, job.train, local, ranks.device, model.placement, optimizer.optimizer)
    # Continue with fp16's loss scale of the site's last round.
    stepper.restore_scale(read_local_state(job.own, SCALER) if job.own is not None else {})
    stepper.exchange_state |= rank_exchange.state | local.state
    take_step = RankTrainingStep(
        session, wrapped, stepper, rank_exchange, Shaping(session.module, job.train), teacher, private
    )
    take_step.term = term

    reader = dataset.reader if isinstance(dataset, Stream) else None
    if reader is not None:
        assert isinstance(schedule, Schedule), "Poisson sampling refuses streams"
        bookmark = bookmark or _last_bookmark(job)
        reader.seek(bookmark)
        schedule = schedule.starting_at(bookmark.position)

    # Resume from a checkpoint if there is one. Rank 0's clock decides for all ranks when to save and when to stop.
    tally = checkpoints.begin(model.held, stepper, metrics or {}, reader)
    schedule = replace(schedule, done=tally.step)
    optimizer.begin(tally.metrics)
    checkpoint_vote = Vote(ranks, checkpoints.due, tally.step)
    deadline = monotonic() + job.train_s
    deadline_vote = Vote(ranks, lambda: monotonic() >= deadline, tally.step)

    task_defines_count = not session.loaded.counts_examples(dataset)  # of tokens, for example
    loader_seed = derive_seed("loader", job.seed, job.round, job.client, mesh.replica)
    loader = session.batches(dataset if reader is None else reader, schedule.micro_batch_rows(), loader_seed)

    own_steps = round(schedule.steps / schedule.passes)  # the learning rates see one pass in each epoch
    for step in schedule:
        if job.train_s and tally.step and deadline_vote.decided(tally.step + 1):
            log.info("train_s is over", extra={"steps": tally.step, "of": schedule.steps})
            break
        if checkpoints.enabled and checkpoint_vote.decided(tally.step + 1):
            checkpoints.write(tally, model.held, stepper)

        # A pipeline's stages use different random numbers but must see the same examples.
        with seeded(derive_seed(loader_seed, tally.step), ranks.device) if model.pipeline else nullcontext():
            pairs = [next(loader) for _ in step.micro_batch_rows]
        watch.before_batch()

        # Of the ranks that compute on the same examples, only one reports the loss's denominator.
        counts = loss_denominators(session, pairs, step) if task_defines_count else step.real_examples
        rank_count = sum(counts)
        reported_count = rank_count if mesh.reports_totals else 0
        # The exact mean of a batch needs its count before the first backward pass. Ranks that train separately
        # use the mean of their own part.
        batch_count = step.examples
        if task_defines_count and private is None:
            batch_count = (
                reported_count * ranks.world if rank_exchange.weights_diverge else ranks.sum([reported_count])[0]
            )
        scale = mesh.replicas / (batch_count or 1)  # averaging over replicas divides by their number again
        if private is not None:  # DP-SGD divides by the expected batch size itself
            scale = 1.0

        optimizer.before_step(tally.step * own_steps // schedule.steps, own_steps, schedule.examples)
        micro_batches = _make_micro_batches(pairs, step, counts, scale)
        local.batch = micro_batches
        taken_before = stepper.steps_taken
        losses = take_step(micro_batches)
        while stepper.must_repeat_step:  # else rounds of few steps would only look for the loss scale
            losses = take_step(micro_batches)

        step_loss = torch.zeros_like(tally.loss_sum)
        for loss in losses:
            if take_step.has_whole_batch_loss:  # every rank has the same loss, so each reports only its share
                step_loss += loss * (reported_count / (batch_count or 1))
            else:
                step_loss += loss
        was_skipped = stepper.steps_taken == taken_before
        if was_skipped and not step_loss.isfinite():  # fp16 overflowed: neither the step nor its loss counts
            step_loss = torch.zeros_like(step_loss)
            reported_count = 0

        if tally.step == 0:
            tally.first_loss = (step_loss * mesh.reports_totals, reported_count)
        tally.step += 1
        rank_exchange.weights(tally.step)  # exchanges weights, for local SGD and gossip
        tally.loss_sum += step_loss * mesh.reports_totals
        tally.loss_count += reported_count
        watch.after_batch(step_loss, rank_count, step.examples)

    session.findings.add(*local.findings)
    rank_exchange.finish(tally.step)  # leaves all ranks with the same weights
    if reader is not None and isinstance(schedule, Schedule):
        bookmark = reader.bookmark_at(schedule.position_after(tally.step))
    return _finish_training(optimizer, ranks, stepper, tally, bookmark)


def _last_bookmark(job: Job) -> Bookmark:
    """Return the place in the stream at which the site's last round stopped, or else the stream's beginning."""
    stored = read_local_state(job.own, STREAM) if job.own is not None else {}
    if stored:
        return Bookmark.from_tensors(stored)
    return Bookmark(seed=derive_seed("stream", job.seed, job.client))


def _make_micro_batches(
    pairs: list[tuple[Any, Any]], step: RankStep, counts: Sequence[float], scale: float
) -> list[MicroBatch]:
    """Pair a step's micro-batches with their denominator and their loss scale, which is 0 for pure padding."""
    micro_batches: list[MicroBatch] = []
    for (inputs, target), rows, real_examples, count in zip(
        pairs, step.micro_batch_rows, step.real_examples, counts, strict=True
    ):
        if real_examples:
            micro_batches.append(
                MicroBatch(inputs, target, scale, examples=len(rows), counted=real_examples, denominator=count)
            )
        else:
            micro_batches.append(MicroBatch(inputs, target, 0.0, examples=len(rows)))
    return micro_batches


def _finish_training(
    optimizer: RoundOptimizer, ranks: Ranks, stepper: Stepper, tally: Tally, bookmark: Bookmark | None
) -> Trained:
    """Sum the loss over the ranks, and collect the state that the site keeps for its next round."""
    loss_sum, loss_count = ranks.sum([float(tally.loss_sum), tally.loss_count])
    first_sum, first_count = ranks.sum([*map(float, tally.first_loss)])
    if tally.step and not stepper.steps_taken:
        log.info("no training step was taken: fp16 overflowed in each", extra={"steps": tally.step})

    optimizer_state = optimizer.finish({TRAIN_LOSS: (loss_sum, loss_count)})
    outcome = stepper.local.finish(stepper.steps_taken)
    stream_state = bookmark.to_tensors(STREAM) if bookmark is not None else {}
    local_state = {**outcome.local_state, **stepper.scale(), **optimizer_state, **stream_state}
    outcome = replace(outcome, local_state=local_state)
    return Trained(
        steps=stepper.steps_taken,
        loss=(loss_sum, loss_count),
        first_loss=first_sum / (first_count or 1),
        outcome=outcome,
        bookmark=bookmark,
    )


class RankTrainingStep(TrainingStep):
    """A training step in the job's precision whose gradients are summed over the ranks."""

    optimizer: Stepper
    term: Term | None = None

    def __init__(
        self,
        session: Session,
        wrapped: nn.Module,
        stepper: Stepper,
        rank_exchange: Exchange,
        shaping: Shaping,
        teacher: Teacher | None,
        private: DpSgd | None,
    ) -> None:
        """Set up the step. The last three arguments add optional features of the recipe.

        Args:
            session: The session with the model, the loss and the ranks.
            wrapped: The session's model as `prepare_training` returned it, for example wrapped in DDP.
            stepper: Applies the gradients.
            rank_exchange: How the ranks exchange gradients or weights.
            shaping: Prepares the weights for quantization or keeps them pruned.
            teacher: Adds a distillation loss.
            private: Clips the gradients and adds noise for DP-SGD.

        Raises:
            OperatorError: The loss needs whole batches, and another setting rules that out.
        """
        super().__init__(wrapped, session.objective.loss, stepper, session.ranks.device)
        self.wrapped = wrapped
        self.session_model = session.model
        self.rank_exchange = rank_exchange
        self.shaping = shaping
        self.teacher = teacher
        self.private = private

        # Gradients are summed once per step, in its last backward pass.
        self.defers_exchange = session.ranks.world > 1 and rank_exchange.uses_ddp and private is None
        # The ranks among which a batch is divided.
        # With local SGD or gossip, the weights diverge, and each rank's part is a batch by itself.
        self.batch_ranks = Ranks.alone(str(self.device)) if rank_exchange.weights_diverge else session.ranks
        self.needs_whole_batch = session.objective.needs_whole_batch
        # Whether each of several ranks computes the loss of all their examples.
        self.has_whole_batch_loss = self.needs_whole_batch and self.batch_ranks.world > 1

        splits_layers = self.session_model.pipeline or session.mesh.size("tensor") > 1
        if self.needs_whole_batch and (splits_layers or teacher or private):
            raise OperatorError(
                "the task's criterion needs all examples of a batch together, which parallel.tensor, "
                'parallel.pipeline, dp.mode = "local" and train.distill do not allow: leave these out, or use a '
                "criterion that is a mean over examples and say so by count(target)"
            )

    def backward(self, batch: Sequence[MicroBatch]) -> list[Tensor]:
        """Compute a step's gradients, exchange them between the ranks, and return the losses that count."""
        self.shaping.begin()  # with train.qat, the passes use rounded weights
        batch_is_divided = len(batch) > 1 or self.batch_ranks.world > 1
        if self.needs_whole_batch and batch_is_divided:
            losses = [self._backward_whole_batch(batch)]
        elif self.session_model.pipeline:
            losses = self._backward_in_pipeline(batch)
        else:
            losses = self._backward_one_by_one(batch)

        if self.private is not None:
            self.private.finish()  # sums the clipped gradients over the ranks, and adds noise
        self.shaping.end()  # restores the exact weights, and zeroes the gradients of pruned ones
        self.rank_exchange.gradients()  # does nothing if DDP has exchanged them in the backward pass
        return losses

    def _backward_in_pipeline(self, batch: Sequence[MicroBatch]) -> list[Tensor]:
        assert self.session_model.pipeline is not None
        precision = self.optimizer.precision
        scaled = self.optimizer.scaled
        return [self.session_model.pipeline.train(batch, precision, loss=self.loss, scaled=scaled)]

    def _backward_one_by_one(self, batch: Sequence[MicroBatch]) -> list[Tensor]:
        losses: list[Tensor] = []
        for number, micro_batch in enumerate(batch, 1):
            with self._exchange_context(is_last=number == len(batch)):
                loss = self.both_passes(micro_batch)
            if self.private is not None:
                self.private.add_micro_batch(micro_batch.examples)
            if micro_batch.counted:
                losses.append(loss)
        return losses

    def _backward_whole_batch(self, batch: Sequence[MicroBatch]) -> Tensor:
        """Add the gradients of a loss that needs all examples together, although the batch is divided; return it."""
        if self.term is not None:
            raise OperatorError(
                "the task's criterion needs whole batches, so an algorithm can't add a term to their parts: train with "
                "train.micro_batch = 0 in one process"
            )

        def differentiate(loss: Tensor) -> None:
            # The micro-batches have the same scale, except for those of padding, whose scale is 0.
            self.optimizer.backward(loss, max(micro_batch.scale for micro_batch in batch))
            # So far, only the outputs should have gradients. Each rank would add the whole of a parameter's.
            if self.has_whole_batch_loss and any(parameter.grad is not None for parameter in self.optimizer.parameters):
                raise OperatorError(
                    "the task's criterion reads the model's weights and needs all examples of a batch together, which "
                    "several processes can't do: set processes = 1, or if it is a mean over examples, say so by "
                    "count(target)"
                )

        # The sum is what the micro-batches' scale divides by, also if the task's `count` does not add up over them.
        [denominator] = self.batch_ranks.sum([sum(micro_batch.denominator or 0 for micro_batch in batch)])

        def loss(output: Any, target: Any) -> Tensor:
            with autocast(self.optimizer.precision, self.device):
                return self.loss(output, target, denominator)

        forward_with_exchange = partial(self._output, self.wrapped)
        forward_without_exchange = partial(self._output, self.session_model.module)
        return whole_batch.backward(
            batch,
            forward_with_exchange,
            forward_without_exchange,
            self.session_model.module,
            loss,
            differentiate,
            self._exchange_context,
            self.batch_ranks,
        )

    def _exchange_context(self, is_last: bool) -> AbstractContextManager[None]:
        """Return the context for a micro-batch's passes, which decides whether they exchange gradients."""
        return self.session_model.exchange(self.wrapped, is_last or not self.defers_exchange)

    def _output(self, module: nn.Module, inputs: Any) -> Any:
        with autocast(self.optimizer.precision, self.device):
            return module(inputs)

    def forward(self, inputs: Any, target: Any, denominator: float | None) -> tuple[Tensor, Tensor]:
        """Return the task's loss, and the value to differentiate, which adds distillation and an algorithm's term."""
        with autocast(self.optimizer.precision, self.device):
            # The model may change its inputs in place, and the teacher and the term need the original ones.
            output = self.wrapped(clone_tensors(inputs) if self.teacher or self.term else inputs)
            loss = self.loss(output, target, denominator)

            minimized = loss
            if self.teacher:
                minimized = loss + self.teacher.loss(inputs, output)
            if self.term is not None:  # the term is a mean, and the loss a sum
                minimized = minimized + self.term(inputs, target, output) * (denominator or 0)
            return loss, minimized
