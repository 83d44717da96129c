"""Reads and writes a client's local state of a run (`engine/task/local_state.py`).

Prefixes of names show the kind of tensor: `local/` for the parts of the model that stay at the site.
"""

from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from pathlib import Path

from torch import Tensor, nn

from murmur.protocol.errors import BadUpdate, OperatorError
from murmur.protocol.reasons import Why
from murmur.protocol.tensors import read_layout

from ..shared.tasks import use_values_in
from ..task.job import Job
from ..task.kind import is_script
from ..task.task import Task
from .files import assign, build_model, is_finite, map_tensors, named_tensors, read_model, roles_of, write_tensors
from .tensor_file import TensorFile
from .tensor_roles import TensorRoles, local_of

LOCAL = "local/"


def read_local(module: nn.Module, path: Path, parts: TensorRoles) -> None:
    """Copy the parts that stay at the site from the client's local state to the model, if there are any.

    Raises OperatorError if they belong to another model; nothing is filled in.
    """
    stored = read_local_state(path, LOCAL)
    tensors = named_tensors(module)
    expected = {name: (tensors[name].dtype, tensors[name].shape) for name in parts.local}
    if not stored or not expected:
        return

    if {name: (tensor.dtype, tensor.shape) for name, tensor in stored.items()} != expected:
        raise OperatorError(
            "the site's stored parts of the model do not match the task: use the model and `local` that the run "
            f"started with (stored: {', '.join(stored)}; the task's: {', '.join(expected)})"
        )
    assign(module, stored)


def read_local_state(path: Path, prefix: str) -> dict[str, Tensor]:
    """Memory-map the tensors of a client's local state whose names have this prefix, and remove it from the names."""
    stored = _map_local_state(path, lambda name: name.startswith(prefix))
    return {name.removeprefix(prefix): tensor for name, tensor in stored.items()}


def open_local_state(path: Path) -> TensorFile:
    """Return all tensors of a client's local state, for a caller that reads each once."""
    with _explaining_damage():
        return TensorFile(path, read_layout(path))


def write_local_state(job: Job, prefix: str, tensors: Mapping[str, Tensor]) -> None:
    """Write tensors with a prefix to the client's local state, as `replace_local_state` does."""
    replace_local_state(job, {prefix: tensors})


def replace_local_state(job: Job, tensors_by_prefix: Mapping[str, Mapping[str, Tensor]]) -> None:
    """Write the client's local state with new tensors for these prefixes. Those with other prefixes are kept.

    The file is synced when it is adopted, so that an update can be sent meanwhile.

    Raises:
        OperatorError: A value is not finite, which would break the next round.
    """
    # Start from what this job has already written, or else from the state that it began with.
    source = job.own_after if job.own_after.exists() else job.own
    replaced_prefixes = (*tensors_by_prefix,)
    state = {} if source is None else _map_local_state(source, lambda name: not name.startswith(replaced_prefixes))

    for prefix, tensors in tensors_by_prefix.items():
        for name, tensor in tensors.items():
            if tensor.is_floating_point() and not is_finite(tensor):
                raise OperatorError(Why.LOCAL_PART_DIVERGED(name=name))
            state[prefix + name] = tensor
    write_tensors(state, job.own_after, durable=False)


def load_model(task: Task, version: Path | str, own: Path | str | None = None) -> nn.Module:
    """Load a version into the task's model, and return the model in evaluation mode.

    Args:
        task: The task that builds the model.
        version: The file of a version.
        own: The site's local parts, a file from its agent's folder own/. By default, those created by `model()`.

    Raises:
        BadUpdate: The version's file is invalid.
        OperatorError: The version belongs to another model.
    """
    use_values_in(Path(version), task)
    module = task.model_for(read_layout(Path(version)), with_base=True) if is_script(task) else build_model(task)
    parts = roles_of(module, local_of(task))
    read_model(module, Path(version), parts)
    if own is not None:
        read_local(module, Path(own), parts)
    return module.eval()


def _map_local_state(path: Path, is_wanted: Callable[[str], bool]) -> dict[str, Tensor]:
    with _explaining_damage():
        return map_tensors(path, read_layout(path), is_wanted)


@contextmanager
def _explaining_damage() -> Generator[None]:
    try:
        yield
    except (BadUpdate, OSError) as error:
        raise OperatorError(f"the site's stored parts of the model cannot be read: {error}") from None
