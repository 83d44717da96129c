"""Writes a training's update and the site's new local state, for tasks and scripts."""

from collections import ChainMap
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

from torch import Tensor

from ..model.files import write_update
from ..model.local_state import LOCAL, replace_local_state
from ..task.job import Job
from .rule import LocalOutcome

if TYPE_CHECKING:  # a script's process has no session
    from ..session import Session

State = Mapping[str, Mapping[str, Tensor]]  # parts of a local state, by the prefix of their names


def write_outputs(session: Session, job: Job, outcome: LocalOutcome, state: State | None = None) -> None:
    """Write the update of a session's model, and the site's local state. All ranks call it, and rank 0 writes."""
    trained = session.model.trained(job)
    if session.ranks.rank == 0:
        write_trained(trained, job, outcome, {**(state or {}), LOCAL: session.model.local})


def write_trained(trained: Mapping[str, Tensor], job: Job, outcome: LocalOutcome, state: State) -> None:
    """Write the update of these tensors, and then all of the local state at once."""
    tensors = ChainMap(outcome.tensors, cast(Any, trained))  # a split model gathers each tensor when it is read
    write_update(tensors, job.model, job.update, scale=outcome.scale, method=job.method)

    parts = {prefix: dict(part) for prefix, part in state.items() if part}
    for full_name, tensor in outcome.local_state.items():
        kind, slash, name = full_name.partition("/")
        parts.setdefault(kind + slash, {})[name] = tensor
    if parts:
        replace_local_state(job, parts)
