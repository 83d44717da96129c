"""A job's training on one rank: batches, exchange between ranks, checkpoints, and the time limit."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from time import monotonic
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from murmur.protocol.errors import NoTrainingData, OperatorError
from murmur.protocol.metrics import Totals

from ...job import Job
from ..compression import Shaping
from ..data.batches import PoissonSchedule, Schedule, copied
from ..data.sources import Sets, sizes
from ..evaluation import counted
from ..loss import whole_batch
from ..loss.distillation import Teacher
from ..loss.objective import examples_of
from ..model.local_state import read_own
from ..parallel.gradient_exchange import Exchange, exchange
from ..parallel.ranks import Ranks, Vote
from ..progress_watch import Watch
from ..randomness import derive_seed, seeded
from ..session import Session
from .checkpoint import Checkpoints
from .dpsgd import DpSgd
from .gradient_hooks import FedAvg, LocalOutcome, local_algorithm
from .optimizer_settings import OPTIMIZER, apply_groups, follow_schedule, restore_state, state_of
from .optimizer_step import SCALER, Stepper, autocast
from .training_step import Piece, TrainingStep

log = logging.getLogger(__name__)

Term = Callable[[Any, Any, Any], Tensor]  # of inputs, target and output: a mean that is added to the task's loss


@dataclass(frozen=True, kw_only=True, slots=True)
class Trained:
    """Results of a training in addition to the model's new weights.

    steps: of the optimizer. loss: the sum over all steps and ranks, and its denominator. outcome: of the local
    algorithm.
    """

    steps: int
    loss: tuple[float, float]
    outcome: LocalOutcome


def training_data(session: Session, job: Job) -> tuple[Dataset[Any], int]:
    """The training data and its number of examples, which is the update's weight, whatever the sampling."""
    train = session.data("train")
    examples = sum(sizes(train)) if train is not None else 0
    if train is None and session.data("test") is not None:
        raise NoTrainingData().without_data()
    if train is None or not examples:
        raise OperatorError('the task\'s data("train") is empty: this client has nothing to train on')
    if job.expected not in {0, examples}:
        raise OperatorError(
            f"the task's data(\"train\") has {examples} examples, and this site's ledger was charged for "
            f"{job.expected}: the data changed in between"
        )
    fewest = session.ranks.least(examples)
    most = -session.ranks.least(-examples)
    if fewest != most:
        raise OperatorError(
            f'the task\'s data("train") has {fewest:.0f} examples on one process and {most:.0f} on another: each '
            "takes its part of the same data set, so all need the whole of it"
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
    local: FedAvg | None = None,
    term: Term | None = None,
) -> Trained:
    """Train the session's model from its current weights, with the settings in `job.train`; writes no update.

    schedule: the steps, from `Session.schedule`. checkpoints: for resuming after a kill, with `metrics`, those of the
    incoming model. local: the hook of a local algorithm for `session.model.shared`; by default the job's.
    """
    ranks = session.ranks
    mesh = session.mesh
    model = session.model
    watch = watch or Watch(ranks, schedule.steps)
    checkpoints = checkpoints or Checkpoints(replace(job, checkpoint=None), ranks, parts=mesh.splits_model)
    peers = exchange(job, ranks, model.parameters)
    wrapped = session.prepare_training(dataset, job, wrap=peers.by_ddp and private is None)
    wrapped.train()
    model.train()
    teacher = Teacher(session, job.train.distill) if job.train.distill.weight else None
    local = local or local_algorithm(job, model.shared, personal=bool(model.local))
    stepper = Stepper(model.parameters, job.train, local, ranks.device, model.placement)
    stepper.restore_scale(read_own(job.own, SCALER) if job.own is not None else {})
    _set_up(stepper, session, job)
    stepper.kept |= peers.state
    take_step = RankTrainingStep(session, wrapped, stepper, peers, Shaping(session.module, job.train), teacher, private)
    take_step.term = term
    tally = checkpoints.begin(model.held, stepper, metrics or {}, dataset)
    schedule = replace(schedule, done=tally.step)
    save = Vote(ranks, checkpoints.due, tally.step)
    until = monotonic() + job.train_s
    spent = Vote(ranks, lambda: monotonic() >= until, tally.step)
    counts_itself = not session.loaded.counts_examples(dataset)
    loader_seed = derive_seed("loader", job.seed, job.round, job.client, mesh.replica)
    loader = session.batches(dataset, schedule.pieces(), loader_seed)
    for step in schedule:
        if job.train_s and tally.step and spent.decided(tally.step + 1):
            log.info("train_s is over", extra={"steps": tally.step, "of": schedule.steps})
            break
        if checkpoints.on and save.decided(tally.step + 1):
            checkpoints.write(tally, model.held, stepper)
        # Stages use different random numbers but must see the same examples.
        drawn = seeded(derive_seed(loader_seed, tally.step), ranks.device) if model.pipeline else nullcontext()
        with drawn:
            batches = [next(loader) for _ in step.pieces]
        watch.before_batch()
        seen = counted(session, batches, step)
        own = seen if mesh.speaks else 0
        # The exact mean of a batch needs its denominator before the first backward pass. Ranks that train separately
        # use the mean of their own part.
        count = step.examples
        if counts_itself and private is None:
            count = own * ranks.world if peers.apart else ranks.sum([own])[0]
        scale = mesh.replicas / (count or 1)  # averaging over replicas divides by their number again
        if private is not None:  # it divides by the expected batch size
            scale = 1.0
        found = zip(batches, step.pieces, step.real, strict=True)
        taken = stepper.taken
        if job.train.scheduled:
            follow_schedule(stepper.optimizer, job, tally.step, schedule.steps)
        pieces = [Piece(*pair, scale if real else 0.0, examples=len(rows), counted=real) for pair, rows, real in found]
        local.batch = pieces
        losses = take_step(pieces)
        while stepper.repeats:  # else rounds of few steps would only look for the loss scale
            losses = take_step(pieces)
        step_loss = torch.zeros_like(tally.loss_sum)
        for loss in losses:
            step_loss += loss * (own / (count or 1)) if take_step.shares_loss else loss
        if stepper.taken == taken and not step_loss.isfinite():  # fp16 overflowed: neither the step nor its loss counts
            step_loss = torch.zeros_like(step_loss)
            own = 0
        tally.step += 1
        peers.weights(tally.step)
        tally.loss_sum += step_loss * mesh.speaks
        tally.loss_count += own
        watch.after_batch(step_loss, seen, step.examples)
    peers.finish(tally.step)
    total, count = ranks.sum([float(tally.loss_sum), tally.loss_count])
    if tally.step and not stepper.taken:
        log.info("no training step was taken: fp16 overflowed in each", extra={"steps": tally.step})
    outcome = local.finish(stepper.taken)
    moments = state_of(stepper.optimizer) if job.train.keep_optimizer else {}
    outcome = replace(outcome, own={**outcome.own, **stepper.scale(), **moments})
    return Trained(steps=stepper.taken, loss=(total, count), outcome=outcome)


def _set_up(stepper: Stepper, session: Session, job: Job) -> None:
    """Apply parameter groups and the kept state; raises OperatorError where they can't work."""
    train = job.train
    if (train.grouped or train.keep_optimizer) and session.mesh.splits_model:
        raise OperatorError(
            "train.lr_factors, weight_decays and keep_optimizer need the whole model in each process: set "
            "parallel.shard, tensor and pipeline to 1"
        )
    if train.keep_optimizer and (job.custom is not None or job.parallel.local):
        raise OperatorError(
            "train.keep_optimizer works neither with an algorithm's own work() nor with local-sgd or gossip: remove it"
        )
    if train.grouped:
        apply_groups(stepper.optimizer, session.module, train)
    if train.keep_optimizer and job.own is not None:
        restore_state(stepper.optimizer, read_own(job.own, OPTIMIZER))


class RankTrainingStep(TrainingStep):
    """A training step in the job's precision whose gradients are summed over the ranks."""

    optimizer: Stepper
    term: Term | None = None

    def __init__(
        self,
        session: Session,
        wrapped: nn.Module,
        stepper: Stepper,
        peers: Exchange,
        shaping: Shaping,
        teacher: Teacher | None,
        private: DpSgd | None,
    ) -> None:
        """wrapped: the session's model from `prepare_training`."""
        super().__init__(wrapped, session.objective.loss, stepper, session.ranks.device)
        self.wrapped = wrapped
        self.held = session.model
        self.peers = peers
        self.shaping = shaping
        self.teacher = teacher
        self.private = private
        # Gradients are summed once per step, in its last backward pass.
        self.waits = session.ranks.world > 1 and peers.by_ddp and private is None
        self.sharing = Ranks.alone(str(self.device)) if peers.apart else session.ranks  # ranks that share a batch
        self.whole = session.objective.whole
        self.count = session.objective.count
        self.shares_loss = self.whole and self.sharing.world > 1  # each rank has the loss of all examples
        if self.whole and (self.held.pipeline or session.mesh.size("tensor") > 1 or teacher or private):
            raise OperatorError(
                "the task's criterion needs all examples of a batch together, which parallel.tensor, "
                'parallel.pipeline, dp.mode = "local" and train.distill do not allow: leave these out, or use a '
                "criterion that is a mean over examples and say so by count(target)"
            )

    def backward(self, batch: Sequence[Piece]) -> list[Tensor]:
        self.shaping.begin()
        if self.whole and (len(batch) > 1 or self.sharing.world > 1):
            losses = [self._together(batch)]
        else:
            losses = self._in_stages(batch) if self.held.pipeline else self._by_piece(batch)
        if self.private is not None:
            self.private.finish()
        self.shaping.end()
        self.peers.gradients()
        return losses

    def _in_stages(self, batch: Sequence[Piece]) -> list[Tensor]:
        assert self.held.pipeline is not None
        precision = self.optimizer.precision
        scaled = self.optimizer.scaled
        return [self.held.pipeline.train(batch, precision, loss=self.loss, scaled=scaled)]

    def _by_piece(self, batch: Sequence[Piece]) -> list[Tensor]:
        losses: list[Tensor] = []
        for number, piece in enumerate(batch, 1):
            with self.held.exchange(self.wrapped, number == len(batch) or not self.waits):
                loss = self.both_passes(piece)
            if self.private is not None:
                self.private.take(piece.examples)
            if piece.counted:
                losses.append(loss)
        return losses

    def _together(self, batch: Sequence[Piece]) -> Tensor:
        if self.term is not None:
            raise OperatorError(
                "the task's criterion needs whole batches, so an algorithm can't add a term to their parts: train with "
                "train.micro_batch = 0 in one process"
            )
        return whole_batch.backward(
            batch,
            partial(self._output, self.wrapped),
            partial(self._output, self.held.module),
            self.held.module.buffers(),
            self._loss,
            lambda loss: self.optimizer.backward(loss, max(piece.scale for piece in batch)),
            lambda last: self.held.exchange(self.wrapped, last or not self.waits),
            self.sharing,
        )

    def _output(self, module: nn.Module, inputs: Any) -> Any:
        with autocast(self.optimizer.precision, self.device):
            return module(inputs)

    def _loss(self, output: Any, target: Any) -> Tensor:
        with autocast(self.optimizer.precision, self.device):
            return self.loss(output, target)

    def forward(self, inputs: Any, target: Any) -> tuple[Tensor, Tensor]:
        with autocast(self.optimizer.precision, self.device):
            output = self.wrapped(copied(inputs) if self.teacher or self.term else inputs)
            loss = self.loss(output, target)
            minimized = loss + self.teacher.loss(inputs, output) if self.teacher else loss
            if self.term is not None:
                minimized = minimized + self.term(inputs, target, output) * self.count(target, examples_of(target))
            return loss, minimized
