"""A model divided among ranks: its placement, and the pipeline if there are stages."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch import Tensor, nn

from murmur.protocol.recipes.training import Parallel
from murmur.protocol.tensors import read_layout

from ..compute.devices import move
from ..compute.precision import Precision, autocast
from ..task.job import Job
from ..task.task import Task
from .interface import require_parameters
from .mesh import Mesh
from .pipeline import Pipeline, Stage
from .placement import Placement


class SplitModel:
    """This rank's part of a task's model, as an implementation of `Model`. All ranks create it together."""

    def __init__(
        self,
        task: Task,
        plan: Parallel,
        mesh: Mesh,
        inputs: Callable[[], Any],
        cuts: Sequence[int] = (),
    ) -> None:
        """Divide the task's model among the mesh's ranks. The arguments are as for `Placement`."""
        self.placement = Placement(task, plan, mesh, inputs, cuts)
        self.mode_warnings = self.placement.mode_warnings
        self._device = mesh.ranks.device
        self.pipeline: Pipeline | None = None
        if mesh.size("pipeline") > 1:
            stages = {number: stage for number, stage in self.placement.modules.items() if isinstance(stage, Stage)}
            self.pipeline = Pipeline(stages, self.placement.stages, plan.schedule, mesh, self.placement.cuts)

    @property
    def module(self) -> nn.Module:
        """The first module on this rank."""
        return next(iter(self.placement.modules.values()))

    @property
    def held(self) -> Placement:
        return self.placement

    @property
    def parameters(self) -> list[nn.Parameter]:
        return require_parameters(self.placement.parameters)

    @property
    def shared(self) -> dict[str, nn.Parameter]:
        return self.placement.trained

    @property
    def local(self) -> dict[str, Tensor]:
        return {}  # `Placement` refuses tasks with parts that stay at the site

    @property
    def statistics(self) -> list[Tensor]:
        return self.placement.statistics

    def load(self, job: Job) -> None:
        self.placement.load(job.model)

    def trained(self, job: Job) -> Mapping[str, Tensor]:
        return self.placement.gathered(read_layout(job.model).update())

    def train(self, mode: bool = True) -> None:
        for module in self.placement.modules.values():
            module.train(mode)
        if mode:
            for module in self.placement.frozen_buffer_modules:  # their buffers are frozen
                module.training = False

    def outputs(self, inputs: list[Any], precision: Precision) -> list[Any] | None:
        if self.pipeline is not None:
            return self.pipeline.outputs(inputs, precision)
        with autocast(precision, self._device):
            return [self.module(move(micro_batch, self._device)) for micro_batch in inputs]

    def exchange(self, wrapped: nn.Module, now: bool) -> AbstractContextManager[None]:
        self.placement.exchange(now)
        return nullcontext()
