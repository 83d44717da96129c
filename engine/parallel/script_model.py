"""The engine's stand-in for a script's model, which takes no memory."""

from collections.abc import Callable
from typing import Any

from torch import nn

from murmur.protocol.library import library_of
from murmur.protocol.recipes.training import Parallel
from murmur.protocol.tensors import Layout, read_layout

from ..compute.ranks import Ranks
from ..model.files import layout_of, map_model
from ..task.job import Job
from ..task.kind import is_script
from ..task.task import Task
from .whole_model import WholeModel


class ScriptModel(WholeModel):
    """A script's `Weights`, with which the engine checks that a version fits. Their values stay in its file."""

    def __init__(self, version: Layout, task: Task, plan: Parallel, ranks: Ranks, inputs: Callable[[], Any]) -> None:
        """The version decides which frozen tensors are the script's base."""
        self._version = version
        super().__init__(task, plan, ranks, inputs)

    def is_for(self, version: Layout) -> bool:
        return version.base == self._version.base

    def _build(self, task: Task) -> nn.Module:
        assert is_script(task)
        return task.model_for(self._version)

    def _read_tensors(self, job: Job) -> None:
        own_library = library_of(layout_of(self.module, self.roles))
        own_library.meaning.require_same(library_of(read_layout(job.model)).meaning)

        _, mapped = map_model(self.module, job.model, self.roles)
        for name, tensor in (*self.module.named_parameters(), *self.module.named_buffers()):
            if name in mapped:
                tensor.data = mapped[name]
