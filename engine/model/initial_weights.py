"""Converts the weights that a run or a simulation starts from to a model's file."""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from murmur.protocol.errors import BadUpdate, OperatorError
from murmur.protocol.tensors import STATISTICS, read_layout

if TYPE_CHECKING:
    from murmur.engine.task.task import Task


def as_model_file(given: Path, converted: Path, task: Task | None = None) -> Path:
    """Return the path of a model file with the weights of a safetensors file, converting it if necessary.

    Args:
        given: The file with the weights. Without a task, it is returned if it already is a valid model file.
        converted: Where to write the converted file, which is then returned.
        task: Determines which tensors are buffers, frozen, tied or local. Without it, all are sent, and BatchNorm's
            statistics are the only buffers; sites refuse the model if that is wrong.

    Raises:
        OperatorError: The file is not in safetensors format, or its weights do not fit the task's model.
    """
    with suppress(BadUpdate):  # other programs write other headers
        # A model file is a safetensors file with Murmur's canonical header, which also marks the buffers.
        layout = read_layout(given)
        if task is None:
            lacks_buffer_marks = not layout.buffers and _batch_norm_buffers(spec.name for spec in layout.tensors)
            if not lacks_buffer_marks:
                return given

    from safetensors import SafetensorError
    from safetensors.torch import load_file
    from torch import view_as_real

    from murmur.engine.model.files import build_model, named_tensors, roles_of, tied_names, write_model, write_tensors
    from murmur.engine.model.tensor_roles import local_of
    from murmur.engine.shared.tasks import values_of
    from murmur.engine.task.kind import is_script

    try:
        weights = {name: view_as_real(each) if each.is_complex() else each for name, each in load_file(given).items()}
    except SafetensorError as error:
        raise OperatorError(f"{given.name} is not a safetensors file: {error}") from None
    if task is None:
        write_tensors(weights, converted, _batch_norm_buffers(weights))
        return converted

    # Load the weights into the task's model, which then writes them with the right roles.
    module = build_model(task)
    roles = roles_of(module, local_of(task))
    if is_script(task) and not weights.keys().isdisjoint(roles.frozen):
        module = task.model_for(None, with_base=True)
    tensors = named_tensors(module)  # these share the model's memory
    first_names = tied_names(module)
    weights = {first_names.get(name, name): tensor for name, tensor in weights.items()}
    if missing := [name for name in roles.travels if name not in weights and name not in roles.resting]:
        raise OperatorError(f"{given.name} has no tensor {missing[0]!r}, which the task's model needs")

    for name, tensor in weights.items():
        if name not in tensors or tensor.shape != tensors[name].shape:
            raise OperatorError(
                f"the task's model has no tensor {name!r} of shape {[*tensor.shape]}, as in {given.name}"
            )
        if name in roles.frozen and not tensors[name].equal(tensor.to(tensors[name])):
            raise OperatorError(f"{name!r} is frozen and differs in {given.name}: load it in the task's model()")
        tensors[name].copy_(tensor)

    write_model(module, converted, roles, values_of(task))
    return converted


def shared_values_in(file: Path | None) -> str:
    """Return the values of `murmur.shared` with which these weights were trained, if their file has any."""
    with suppress(BadUpdate, OSError):  # `as_model_file` explains what is wrong with a file
        return read_layout(file).shared if file else ""
    return ""


def _batch_norm_buffers(names: Iterable[str]) -> frozenset[str]:
    """Return the names that look like BatchNorm's statistics."""
    return frozenset(name for name in names if name.rpartition(".")[2] in STATISTICS)
