"""Runs a model as a pipeline of stages on several processes, with torch's schedules.

torch's schedules expect whole batches of tensors and divide them evenly. Here they only get the micro-batches' numbers:
the first stage looks up the input and the last one the target, which may then have any shape and type.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.pipelining import (
    PipelineStage,
    Schedule1F1B,
    ScheduleGPipe,
    ScheduleInterleaved1F1B,
    ScheduleInterleavedZeroBubble,
)
from torch.utils import _pytree  # pyright: ignore[reportPrivateUsage]: torch's own public functions are built on it

from murmur.protocol.errors import OperatorError

from ..data.batches import move
from ..randomness import seeded
from ..training.optimizer_step import Precision, autocast
from ..training.training_step import Piece
from .mesh import Mesh
from .rebalancing import Stopwatch, better, layer_costs
from .splitting import rows

SCHEDULES: dict[str, Any] = {
    "gpipe": ScheduleGPipe,
    "1f1b": Schedule1F1B,
    "interleaved": ScheduleInterleaved1F1B,
    "zero-bubble": ScheduleInterleavedZeroBubble,
}
TWO_STAGES = ("interleaved", "zero-bubble")  # on each process
KEPT = 8  # number of cached schedules for different shapes; each has communication buffers


class Stage(nn.Module):
    """Some layers, in the current precision. feed: a step's inputs for the first stage; caught: outputs."""

    def __init__(self, layers: nn.Module) -> None:
        super().__init__()
        self.layers = layers
        self.feed: Sequence[Any] | None = None
        self.caught: list[Any] | None = None
        self.precision: Precision = "fp32"
        self.device = torch.device("cpu")

    def forward(self, *given: Any) -> Any:
        if self.feed is not None:
            given = (move(self.feed[int(given[0][0])], self.device),)
        with autocast(self.precision, self.device):
            output = self.layers(*given)
        if self.caught is not None:
            self.caught.append(output)
        return output


class TimedStage(PipelineStage):
    """torch's stage with a stopwatch for its passes, without the time spent waiting for other stages."""

    watch: Stopwatch

    def forward_one_chunk(self, *args: Any, **kwargs: Any) -> Any:
        with self.watch.span(("forward", self.stage_index)):
            return super().forward_one_chunk(*args, **kwargs)

    def backward_one_chunk(self, *args: Any, **kwargs: Any) -> None:
        with self.watch.span(("backward", self.stage_index)):
            super().backward_one_chunk(*args, **kwargs)

    def backward_weight_one_chunk(self, *args: Any, **kwargs: Any) -> None:
        with self.watch.span(("weights", self.stage_index)):
            super().backward_weight_one_chunk(*args, **kwargs)


class Pipeline:
    """This rank's pipeline stages, which run together with those of other ranks on the mesh's axis `pipeline`.

    stages: by number, of `count` in total. Every rank gets the same inputs and targets, and uses what it needs. Within
    a step, all micro-batches have the same shape; a new shape needs an additional exchange.
    cuts: borders of the stages in a chain of layers, for `layer_costs`; empty if they are fixed.
    """

    def __init__(
        self, stages: Mapping[int, Stage], count: int, schedule: str, mesh: Mesh, cuts: Sequence[int] = ()
    ) -> None:
        self._stages = stages
        self._count = count
        self._mesh = mesh
        self._schedule = schedule
        self.is_first = 0 in stages
        self.is_last = count - 1 in stages
        self._made: dict[Any, Any] = {}
        self._rehearsed = weakref.WeakSet[Any]()
        self._loss: Callable[[Any, int], Tensor] = lambda output, number: output
        self._cuts = cuts
        self._watch = Stopwatch(mesh.ranks.device)
        for number, stage in stages.items() if cuts else ():
            for layer, module in enumerate(stage.layers.children(), cuts[number]):
                self._watch.watch(("layer", layer), module)

    def train(
        self,
        batch: Sequence[Piece],
        precision: Precision,
        *,
        loss: Callable[[Any, Any], Tensor],
        scaled: Callable[[Tensor, float], Tensor],
    ) -> Tensor:
        """Run a step's micro-batches forward and backward; returns the sum of their losses on all stages.

        scaled: computes the value to differentiate from the loss and its scale.
        """
        inputs = [piece.inputs for piece in batch]
        found: dict[int, Tensor] = {}

        def one(output: Any, number: int) -> Tensor:
            with autocast(precision, self._mesh.ranks.device):
                piece = batch[number]
                target = move(piece.target, self._mesh.ranks.device)
                if 0 < piece.counted < piece.examples:
                    output = rows(output, 0, piece.counted)
                    target = rows(target, 0, piece.counted)
                value = loss(output, target)
            found[number] = value.detach() if piece.counted else torch.zeros_like(value)
            return scaled(value, piece.scale)

        self._loss = one
        schedule = self._ready(inputs, precision, train=True)
        numbers = torch.arange(len(inputs))

        def run() -> None:
            schedule.step(*[numbers] * self.is_first, target=numbers if self.is_last else None, return_outputs=False)

        if schedule not in self._rehearsed:
            self._rehearse(run)
            self._rehearsed.add(schedule)
        run()
        total = torch.zeros((), dtype=torch.float64, device=self._mesh.ranks.device)
        for value in found.values():
            total += value
        return self._mesh.total(total, "pipeline")

    def better_cuts(self) -> list[int] | None:
        """Better borders for the stages according to measured times since the last call, if it is worth changing them.

        All ranks call it and get the same result.
        """
        if not self._cuts:
            return None
        alike = self._mesh.ranks.world // self._mesh.size("pipeline")
        mine = layer_costs(self._watch.medians(), self._cuts)
        self._watch.forget()
        return better(self._mesh.ranks.sum([cost / alike for cost in mine]), self._cuts)

    def _rehearse(self, run: Callable[[], None]) -> None:
        """Preserve buffers during a schedule's first step, which runs the stages to determine their shapes."""
        saved = [(buffer, buffer.clone()) for stage in self._stages.values() for buffer in stage.buffers()]
        if not self._mesh.total(torch.tensor(float(bool(saved)), device=self._mesh.ranks.device), "pipeline"):
            return
        with seeded(0, self._mesh.ranks.device):
            run()
        with torch.no_grad():
            for buffer, value in saved:
                buffer.copy_(value)
        for stage in self._stages.values():
            stage.zero_grad()

    @torch.no_grad()
    def outputs(self, inputs: Sequence[Any], precision: Precision) -> list[Any] | None:
        """The model's output for each micro-batch, on the last stage's rank; None on others."""
        schedule = self._ready(inputs, precision, train=False)
        last = self._stages.get(self._count - 1)
        if last is not None:
            last.caught = []
        schedule.step(*[torch.arange(len(inputs))] * self.is_first, return_outputs=False)
        if last is None:
            return None
        caught = last.caught or []
        last.caught = None
        return caught[-len(inputs) :]  # the exchange of shapes creates an additional output

    def _ready(self, inputs: Sequence[Any], precision: Precision, *, train: bool) -> Any:
        shapes = [_shapes(value) for value in inputs]
        if any(shape != shapes[0] for shape in shapes):
            raise OperatorError(
                "the micro-batches of a step differ in shape, which parallel.pipeline does not support: let the "
                "task's collate(items) pad every batch to one shape, or use parallel.shard"
            )
        for number, stage in self._stages.items():
            stage.precision = precision
            stage.device = self._mesh.ranks.device
            stage.feed = inputs if number == 0 else None
        key = (train, len(inputs), precision, shapes[0])
        new = key not in self._made
        if self._mesh.replicas > 1:  # other replicas must take part in determining the shapes
            new = not self._mesh.ranks.least(float(not new))
        if new:
            if len(self._made) >= KEPT:
                self._made.clear()
            self._made[key] = self._make(len(inputs), train)
        return self._made[key]

    def _make(self, pieces: int, train: bool) -> Any:
        group = self._mesh.along("pipeline")
        stages = [
            (TimedStage if train else PipelineStage)(stage, number, self._count, self._mesh.ranks.device, group=group)
            for number, stage in self._stages.items()
        ]
        for stage in stages:
            if isinstance(stage, TimedStage):
                stage.watch = self._watch
        kind = SCHEDULES[self._schedule]
        if not train:
            kind = ScheduleInterleaved1F1B if self._schedule in TWO_STAGES else ScheduleGPipe
        loss: Any = (lambda output, number: self._loss(output, int(number[0]))) if train else None
        where: Any = stages if self._schedule in TWO_STAGES else stages[0]
        return kind(where, pieces, loss_fn=loss, scale_grads=False)


def _shapes(value: Any) -> Any:
    leaves, kind = _pytree.tree_flatten(value)
    return str(kind), tuple((leaf.shape, leaf.dtype) if isinstance(leaf, Tensor) else None for leaf in leaves)
