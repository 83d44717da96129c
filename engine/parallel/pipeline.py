"""Runs a model as a pipeline of stages on several processes, with torch's schedules.

torch's schedules expect whole batches of tensors and divide them evenly. Here they only get the micro-batches' numbers:
the first stage looks up the input and the last one the target, which may then have any shape and type.
"""

import weakref
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.distributed.pipelining import (
    PipelineStage,
    Schedule1F1B,
    ScheduleGPipe,
    ScheduleInterleaved1F1B,
    ScheduleInterleavedZeroBubble,
)

from murmur.protocol.errors import OperatorError

from ..compute.devices import move
from ..compute.micro_batch import Loss, MicroBatch
from ..compute.precision import Precision, autocast
from ..compute.randomness import seeded
from ..compute.trees import change_tensors, clone_tensors, select_rows, tensors_of
from ..compute.undo import untraced
from ..model.side_effects import state_without_parameters
from .batch_norm import batch_norms, ignore_padding
from .mesh import Mesh
from .rebalancing import Stopwatch, find_better_cuts, layer_costs

SCHEDULES: dict[str, Any] = {
    "gpipe": ScheduleGPipe,
    "1f1b": Schedule1F1B,
    "interleaved": ScheduleInterleaved1F1B,
    "zero-bubble": ScheduleInterleavedZeroBubble,
}
TWO_STAGE_SCHEDULES = ("interleaved", "zero-bubble")  # these run two stages on each process
MAX_CACHED_SCHEDULES = 8  # each shape needs its own schedule, which holds communication buffers


class Stage(nn.Module):
    """Consecutive layers of a model, run in the current precision.

    Attributes:
        step_inputs: For the first stage, the inputs of each micro-batch. It is then called with a micro-batch's number.
        recorded_outputs: A list that collects the outputs, or None if they are not needed.
        micro_batch: The micro-batch of the training pass in progress, if any.
        has_constant_input: Whether it has received a tensor without a gradient, as from a frozen stage.
    """

    def __init__(self, layers: nn.Module, *, is_last: bool) -> None:
        super().__init__()
        self.layers = layers
        self.is_last = is_last
        self.step_inputs: Sequence[Any] | None = None
        self.recorded_outputs: list[Any] | None = None
        self.precision: Precision = "fp32"
        self.device = torch.device("cpu")
        self.micro_batch: MicroBatch | None = None
        self.has_constant_input = False
        for layer in batch_norms(layers):
            ignore_padding(layer, lambda: self.micro_batch)

    def forward(self, *inputs: Any) -> Any:
        # The layers may work in place, but the step's inputs are used again, and received tensors can't change.
        if self.step_inputs is not None:
            micro_batch_number = int(inputs[0][0])
            inputs = (clone_tensors(move(self.step_inputs[micro_batch_number], self.device)),)
        else:
            self.has_constant_input = not all(tensor.requires_grad for tensor in tensors_of(inputs))
            inputs = change_tensors(inputs, _DenseCopy.apply)
            if len(inputs) > 1 and type(self.layers) is nn.Sequential:  # torch has unpacked the previous stage's tuple
                inputs = (inputs,)

        with autocast(self.precision, self.device):
            output = self.layers(*inputs)
        if self.recorded_outputs is not None:
            self.recorded_outputs.append(output)
        return output if self.is_last else change_tensors(output, _DenseCopy.apply)


class TimedStage(PipelineStage):
    """torch's stage with a stopwatch for its passes, without the time spent waiting for other stages."""

    watch: Stopwatch
    micro_batch_of: Callable[[int], MicroBatch]

    def forward_one_chunk(self, fwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        with self._passing("forward", fwd_chunk_id):
            return super().forward_one_chunk(fwd_chunk_id, *args, **kwargs)

    def backward_one_chunk(
        self, bwd_chunk_id: int, loss: Any = None, full_backward: bool = True, last_backward: bool = False
    ) -> None:
        # A backward pass in two parts finds the weights from the inputs, and would miss those after constant ones.
        full_backward = full_backward or self._stage.has_constant_input
        with self._passing("backward", bwd_chunk_id):
            super().backward_one_chunk(bwd_chunk_id, loss, full_backward, last_backward)

    def backward_weight_one_chunk(self, *args: Any, **kwargs: Any) -> None:
        if not self._stage.has_constant_input:
            with self.watch.span(("weights", self.stage_index)):
                super().backward_weight_one_chunk(*args, **kwargs)

    @property
    def _stage(self) -> Stage:
        return cast(Stage, self.submod)

    @contextmanager
    def _passing(self, kind: str, number: int) -> Generator[None]:
        """Time a pass, and tell the stage which micro-batch it is for."""
        self._stage.micro_batch = self.micro_batch_of(number)
        try:
            with self.watch.span((kind, self.stage_index)):
                yield
        finally:
            self._stage.micro_batch = None


class Pipeline:
    """This rank's pipeline stages, which run together with those of other ranks on the mesh's axis `pipeline`.

    Every rank gets the same inputs and targets, and uses what it needs. Within a step, all micro-batches have the same
    shape; a new shape needs an additional exchange.
    """

    def __init__(
        self, stages: Mapping[int, Stage], count: int, schedule: str, mesh: Mesh, cuts: Sequence[int] = ()
    ) -> None:
        """Set up the stages, and time each of their layers if the cuts can move.

        Args:
            stages: This rank's stages by number.
            count: The number of stages over all ranks.
            schedule: A key of SCHEDULES.
            mesh: The ranks that run the pipeline.
            cuts: The index of each stage's first layer, followed by the number of layers. Empty if stages are fixed.
        """
        self._stages = stages
        self._stage_count = count
        self._mesh = mesh
        self._schedule_name = schedule
        self.is_first = 0 in stages
        self.is_last = count - 1 in stages
        self._cached_schedules: dict[Any, Any] = {}
        self._rehearsed = weakref.WeakSet[Any]()
        self._loss: Callable[[Any, int], Tensor] = lambda output, number: output
        self._batch: Sequence[MicroBatch] = ()
        self._cuts = cuts
        self._stopwatch = Stopwatch(mesh.ranks.device)
        if cuts:
            for number, stage in stages.items():
                for layer_index, layer in enumerate(stage.layers.children(), cuts[number]):
                    self._stopwatch.watch(("layer", layer_index), layer)

    def train(
        self,
        batch: Sequence[MicroBatch],
        precision: Precision,
        *,
        loss: Loss,
        scaled: Callable[[Tensor, float], Tensor],
    ) -> Tensor:
        """Run a step's micro-batches forward and backward, and return the sum of their losses on every stage's rank.

        Args:
            batch: The step's micro-batches.
            precision: The precision of the forward passes and the loss.
            loss: Computes a micro-batch's loss from output, target and denominator.
            scaled: Computes the value to differentiate from a loss and its micro-batch's scale.
        """
        inputs = [micro_batch.inputs for micro_batch in batch]
        losses: dict[int, Tensor] = {}  # by micro-batch; only the last stage has any

        def micro_batch_loss(output: Any, number: int) -> Tensor:
            """Record a micro-batch's loss without its padding, and return the value to differentiate."""
            with autocast(precision, self._mesh.ranks.device):
                micro_batch = batch[number]
                target = clone_tensors(move(micro_batch.target, self._mesh.ranks.device))
                # The first `counted` examples are real. A micro-batch of only padding runs whole, with a scale of 0.
                is_partly_padding = 0 < micro_batch.counted < micro_batch.examples
                if is_partly_padding:
                    output = select_rows(output, slice(micro_batch.counted))
                    target = select_rows(target, slice(micro_batch.counted))
                loss_sum = loss(output, target, micro_batch.denominator)
            losses[number] = loss_sum.detach() if micro_batch.counted else torch.zeros_like(loss_sum)
            return scaled(loss_sum, micro_batch.scale)

        self._loss = micro_batch_loss
        self._batch = batch
        schedule = self._prepare_schedule(inputs, precision, train=True)

        # The schedule gets the micro-batches' numbers as input and target; the stages look up the real ones.
        numbers = torch.arange(len(inputs))
        stage_inputs = [numbers] if self.is_first else []
        stage_target = numbers if self.is_last else None
        self._step(schedule, stage_inputs, stage_target)

        total = torch.zeros((), dtype=torch.float64, device=self._mesh.ranks.device)
        for loss_sum in losses.values():
            total += loss_sum
        return self._mesh.sum_along(total, "pipeline")

    def better_cuts(self) -> list[int] | None:
        """Return better cuts according to the times measured since the last call, or None if no change is worthwhile.

        All ranks call this and get the same result.
        """
        if not self._cuts:
            return None

        ranks_per_stage = self._mesh.ranks.world // self._mesh.size("pipeline")
        costs_here = layer_costs(self._stopwatch.medians(), self._cuts)  # 0 for the layers of other ranks
        self._stopwatch.forget()
        mean_costs = self._mesh.ranks.sum([cost / ranks_per_stage for cost in costs_here])
        return find_better_cuts(mean_costs, self._cuts)

    def _step(self, schedule: Any, inputs: Sequence[Tensor], target: Tensor | None = None) -> None:
        def run_step() -> None:
            schedule.step(*inputs, target=target, return_outputs=False)

        if schedule not in self._rehearsed:
            self._rehearse(run_step)
            self._rehearsed.add(schedule)
        run_step()

    def _rehearse(self, run_step: Callable[[], None]) -> None:
        """Run a new schedule once and undo the effects, if any stage of the pipeline has buffers.

        A schedule's first step runs the stages an extra time to determine their shapes. torch then restores the
        buffers, but not the attributes that belong to them, such as one that says that a cache is filled.
        """
        stages = nn.ModuleList(self._stages.values())
        has_buffers = torch.tensor(float(bool([*stages.buffers()])), device=self._mesh.ranks.device)
        ranks_with_buffers = self._mesh.sum_along(has_buffers, "pipeline")
        if not ranks_with_buffers:
            return

        with untraced(state_without_parameters(stages)), seeded(seed=0, device=self._mesh.ranks.device):
            run_step()
        if torch.is_grad_enabled():
            stages.zero_grad()

    @torch.no_grad()
    def outputs(self, inputs: Sequence[Any], precision: Precision) -> list[Any] | None:
        """Return the model's output for each micro-batch on the last stage's rank, and None on the others."""
        schedule = self._prepare_schedule(inputs, precision, train=False)
        last_stage = self._stages.get(self._stage_count - 1)
        if last_stage is not None:
            last_stage.recorded_outputs = []

        # The first stage gets the micro-batches' numbers and looks up the real inputs.
        stage_inputs = [torch.arange(len(inputs))] if self.is_first else []
        self._step(schedule, stage_inputs)

        if last_stage is None:
            return None
        outputs = last_stage.recorded_outputs or []
        last_stage.recorded_outputs = None
        return outputs[-len(inputs) :]  # the exchange of shapes creates an additional output

    def _prepare_schedule(self, inputs: Sequence[Any], precision: Precision, *, train: bool) -> Any:
        """Give the stages a step's inputs and precision, and return a schedule for these shapes, cached if possible.

        Raises:
            OperatorError: The micro-batches differ in shape.
        """
        shapes = [_shapes(micro_batch) for micro_batch in inputs]
        if any(shape != shapes[0] for shape in shapes):
            raise OperatorError(
                "the micro-batches of a step differ in shape, which parallel.pipeline does not support: let the "
                "task's collate(items) pad every batch to one shape, or use parallel.shard"
            )

        for number, stage in self._stages.items():
            stage.precision = precision
            stage.device = self._mesh.ranks.device
            stage.step_inputs = inputs if number == 0 else None

        key = (train, len(inputs), precision, shapes[0])
        is_cached = key in self._cached_schedules
        # Replicas are copies of the pipeline that get different examples, and so perhaps different shapes.
        if self._mesh.replicas > 1:
            # All replicas must take part in determining the shapes, so all build a schedule if one has to.
            is_cached = bool(self._mesh.ranks.minimum(float(is_cached)))
        if not is_cached:
            if len(self._cached_schedules) >= MAX_CACHED_SCHEDULES:
                self._cached_schedules.clear()
            self._cached_schedules[key] = self._build_schedule(len(inputs), train)
        return self._cached_schedules[key]

    def _build_schedule(self, micro_batches: int, train: bool) -> Any:
        """Wrap this rank's stages for torch, and return a schedule for training or for forward passes only."""
        group = self._mesh.along("pipeline")
        stage_class = TimedStage if train else PipelineStage
        stages = [
            stage_class(stage, number, self._stage_count, self._mesh.ranks.device, group=group)
            for number, stage in self._stages.items()
        ]
        for stage in stages:
            if isinstance(stage, TimedStage):
                stage.watch = self._stopwatch
                stage.micro_batch_of = lambda number: self._batch[number]

        two_stages = self._schedule_name in TWO_STAGE_SCHEDULES
        schedule_class = SCHEDULES[self._schedule_name]
        if not train:
            schedule_class = ScheduleInterleaved1F1B if two_stages else ScheduleGPipe

        def current_loss(output: Any, number: Tensor) -> Tensor:
            return self._loss(output, int(number[0]))  # `train` replaces `_loss` at each step

        scheduled: Any = stages if two_stages else stages[0]
        # torch must not divide the gradients by the number of micro-batches: `train` has already scaled each loss.
        return schedule_class(scheduled, micro_batches, loss_fn=current_loss if train else None, scale_grads=False)


class _DenseCopy(torch.autograd.Function):
    """A contiguous copy with a contiguous gradient. Only these can be sent, and "zero-bubble" fails on views."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor) -> Tensor:
        return tensor.clone(memory_format=torch.contiguous_format)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Tensor:
        return gradients[0].clone(memory_format=torch.contiguous_format)


def _shapes(micro_batch: Any) -> tuple[tuple[torch.Size, torch.dtype], ...]:
    """Return the shape and dtype of each tensor of a micro-batch."""
    return tuple((tensor.shape, tensor.dtype) for tensor in tensors_of(micro_batch))
