"""The export of a version to ONNX, with the model and the example inputs of its task or script."""

from contextlib import closing
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.utils import _pytree as pytree

from murmur.engine.compute.devices import CPU
from murmur.engine.data.batches import load
from murmur.engine.data.collating import collate_for
from murmur.engine.data.sources import example_count
from murmur.engine.loaded_task import LoadedTask
from murmur.engine.model.local_state import load_model
from murmur.engine.model.onnx import EXAMPLE_ROWS, OnnxFile, export_module, require_packages
from murmur.engine.task.kind import is_script
from murmur.engine.task.task import Task, optional, task_imports
from murmur.protocol.errors import OperatorError
from murmur.protocol.shared_values import ONNX_KEY
from murmur.protocol.tensors import read_layout


def write_onnx(task: Task, version: Path, to: Path, *, facts: dict[str, str] | None = None) -> OnnxFile:
    """Write the task's model with a version's tensors as ONNX, for any batch size, and compare both on data.

    Args:
        task: Builds the model, and provides example inputs from its data. If it has a method `for_onnx`, that returns
            the module to export and its inputs instead.
        version: The version's file.
        to: The file to write. The weights of a large model go into separate files next to it.
        facts: Entries for the file's metadata.

    Raises:
        OperatorError: A package is missing, the task has no data, the model can't be exported, or the file gives
            different results. Nothing has been written then.
    """
    require_packages()
    if is_script(task):
        task.rehearse()
    model = load_model(task, version)
    facts = dict(facts or {})
    if shared := read_layout(version).shared:
        facts[ONNX_KEY] = shared

    if is_script(task):
        with closing(task):
            return OnnxFile(file=to, **task.export_onnx(model, to, facts))
    with task_imports(task):  # lets the task import the modules next to its file
        for_onnx = optional(task, "for_onnx")
        model, inputs = for_onnx(model) if for_onnx else (model, _example_inputs(task))
        return export_module(model, inputs, to, facts)


def _example_inputs(task: Task) -> Any:
    """Return the inputs of the first few rows of the task's test or training data, as one batch."""
    loaded = LoadedTask(task, CPU)
    test = loaded.data("test")
    split = "test" if test else "train"
    dataset = test or loaded.data("train")
    row_count = min(EXAMPLE_ROWS, example_count(dataset)) if dataset else 0
    if dataset is None or row_count < 2:
        raise OperatorError("the task needs at least two rows of data, as examples of the model's inputs")

    first_rows = torch.arange(row_count)
    inputs, _ = next(load(dataset, [first_rows], collate=collate_for(task, split)))
    if not all(isinstance(leaf, Tensor) for leaf in pytree.tree_leaves(inputs)):
        raise OperatorError("all inputs of the model must be tensors for ONNX")
    return inputs
