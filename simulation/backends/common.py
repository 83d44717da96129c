"""What the backends of one simulation have in common, so that changing from one to another repeats nothing."""

import torch

from murmur.engine.compute.snapshot import Snapshot, Variables
from murmur.engine.loaded_task import LoadedTask
from murmur.engine.loss.state import loss_parts
from murmur.engine.task.task import Task, task_imports

from .base import Unsuited


class Common:
    """The clients' data, which is read once as at an agent."""

    def __init__(self) -> None:
        self._loaded: dict[str, LoadedTask] = {}

    def loaded(self, client: str, task: Task, device: torch.device) -> LoadedTask:
        """Return a client's task with its data, which is read on first use."""
        if client not in self._loaded:
            self._loaded[client] = LoadedTask(task, device, client=client)
        return self._loaded[client]

    def read_for_shortcut(self, client: str, task: Task, device: torch.device) -> LoadedTask:
        """Return a client's task after it has read its data. The caller restores the global random generators.

        Raises:
            Unsuited: The task's `data` changes its loss, which other tasks may have too. All clients read their data
                again afterwards, when each has its own state of the loss.
        """
        loaded = self.loaded(client, task, device)
        loss_before = Snapshot(part for part in loss_parts(task) if not isinstance(part, Variables))
        with task_imports(task):
            loaded.read_splits(keep_random_state=False)
        if loss_before.changed():
            self._loaded.clear()
            raise Unsuited("the task's data() changes its loss")
        return loaded

    def forget(self, client: str) -> None:
        """Free a client's data. It is read again if the client has another job."""
        self._loaded.pop(client, None)
