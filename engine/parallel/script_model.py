"""The engine's stand-in for a script's model, which takes no memory."""

from __future__ import annotations

import torch
from torch import nn

from ..model.files import map_model
from ..task.job import Job
from .whole_model import WholeModel


class ScriptModel(WholeModel):
    """A script's `Weights`, with which the engine checks that a version fits. Their values stay in its file."""

    def _read_tensors(self, job: Job) -> None:
        _, mapped = map_model(self.module, job.model, self.roles)
        for name, tensor in (*self.module.named_parameters(), *self.module.named_buffers()):
            if name in mapped:
                tensor.data = mapped[name]
            elif isinstance(tensor, nn.Parameter):  # it is frozen, and the roles have its hash
                tensor.data = torch.empty(0, dtype=tensor.dtype)
