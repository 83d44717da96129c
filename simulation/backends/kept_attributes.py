"""Finds out whether a client keeps something in memory from one training to the next, which a new process would lack.

The state that Murmur keeps for a client is a file, and can be copied. Attributes of the user's objects can't.
"""

from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Any

from torch import nn

from murmur.engine.compute.snapshot import Snapshot, mutable_parts, within_limit
from murmur.engine.compute.undo import untraced
from murmur.engine.data.sources import Stream
from murmur.engine.inspect.extra_calls import TasksState
from murmur.engine.loss.state import loss_parts
from murmur.engine.model.side_effects import kept_parts
from murmur.engine.parallel.whole_model import WholeModel
from murmur.engine.session import Session
from murmur.engine.task.job import Job
from murmur.engine.task.kind import kind_of
from murmur.engine.task.task import Task, optional, task_imports
from murmur.engine.training.loop import run_job
from murmur.protocol.errors import NoTrainingData
from murmur.protocol.recipes.privacy import Dp


def why_not_movable(task: Task, job: Job) -> str:
    """Train a client twice as a trial, and return what shows that it keeps state in memory, or "" if nothing does.

    Any changed attribute counts, because a cache can't be told from a statistic. If the result is "", the trial leaves
    no trace but the files next to the job's update.
    """
    job = replace(job, dp=Dp())  # DP-SGD draws secret batches and noise, so no two of its trainings are equal
    session = Session()
    with untraced(TasksState([task])), ExitStack() as cleanup, suppress(NoTrainingData):
        parts_by_owner = _open_task(session, task, job, cleanup)
        snapshots = {owner: Snapshot(within_limit(parts)) for owner, parts in parts_by_owner.items()}

        first_update = _train(session, task, job)
        for owner, snapshot in snapshots.items():
            if snapshot.changed():
                return f"training changes an attribute of {owner}"

        # This finds state that no snapshot sees, such as an iterator. A GPU does not repeat its results exactly.
        if session.ranks.device.type == "cpu" and _train(session, task, job) != first_update:
            return "the same training gives another update when it is repeated"
    return ""


def _open_task(session: Session, task: Task, job: Job, cleanup: ExitStack) -> dict[str, list[Any]]:
    """Read the task's data and build its model. Return the mutable parts that no job resets, by their owner."""
    parts_by_owner: dict[str, list[Any]] = {}
    loaded_ids: set[int] = set()  # of the model's parts that each job loads again

    with task_imports(task):
        session.set_task(task, job.client)
        if optional(task, "data") is not None:
            session.loaded.read_splits()
            dataset = session.data("train")
            if not isinstance(dataset, Stream):  # a stream's position is in the client's file
                parts_by_owner["its data set"] = mutable_parts([dataset])

        if kind_of(task).has_module:
            session.open(task, job)
            cleanup.callback(session.release_model)
            model = session.model
            assert isinstance(model, WholeModel), "a simulated site has one process"
            model.move_to_device()
            # Another task may return the same module, and must find its local parts as `model()` made them.
            cleanup.enter_context(untraced(Snapshot(model.local.values())))
            loaded_ids = {id(part) for part in _loaded_parts(model.module)}
            parts_by_owner["its model"] = kept_parts(model.module)

    parts_by_owner["its task or its loss"] = [*loss_parts(task), *mutable_parts([getattr(task, "__dict__", {})])]
    parts_by_owner["the algorithm"] = mutable_parts([job.code])
    return {owner: [part for part in parts if id(part) not in loaded_ids] for owner, parts in parts_by_owner.items()}


def _loaded_parts(module: nn.Module) -> list[Any]:
    """Return the tensors that each job loads, and the dicts that hold only such buffers, which may be replaced."""
    tensors = list(module.state_dict(keep_vars=True).values())
    layers = (vars(layer) for layer in module.modules())
    return tensors + [layer["_buffers"] for layer in layers if not layer["_non_persistent_buffers_set"]]


def _train(session: Session, task: Task, job: Job) -> bytes:
    """Run the job, and return the bytes of its update."""
    result = run_job(task, job, session=session)
    return result.update.read_bytes() if result.update is not None else b""
