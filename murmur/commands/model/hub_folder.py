"""A version as a folder for model hubs: weights, a model card, and a config with its origin."""

import json
import shutil
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from murmur.aggregation.control_variates import extras
from murmur.engine.compute.raw_bytes import raw_bytes
from murmur.engine.model.files import map_tensors, named_tensors
from murmur.engine.model.local_state import load_model
from murmur.engine.task.task import Task
from murmur.protocol.errors import OperatorError
from murmur.protocol.library_files import CARD
from murmur.protocol.system.whole_folders import require_empty, whole_folder
from murmur.protocol.tensors import read_layout
from murmur.protocol.views.registry import LineageView

WEIGHTS = "model.safetensors"
CONFIG = "config.json"


def write_folder(version: Path, lineage: LineageView, card: str, to: Path, *, task: Task | None = None) -> Path:
    """Write a version as a folder for model hubs, verify the weights by reading them back, and return the folder.

    Args:
        version: The version's file.
        lineage: Its origin, for the config.
        card: The text of the model card.
        to: A new or empty folder.
        task: Adds the parts of the model that are not sent, as the task creates them. Without it, the folder has only
            the model's tensors from the version's file.

    Raises:
        OperatorError: The folder is not empty, the version needs a task, or the weights were not written correctly.
    """
    require_empty(to)
    layout = read_layout(version)
    if task is None and layout.base:  # the file lacks the frozen base model
        raise OperatorError("this version needs the frozen base that the task builds: add --task")

    extra_names = {spec.name for spec in extras(layout)}  # an algorithm's tensors, such as control variates
    if task is None:
        tensors = {name: tensor for name, tensor in map_tensors(version, layout).items() if name not in extra_names}
    else:
        tensors = named_tensors(load_model(task, version).cpu())

    metadata = {"format": "pt", "shared": layout.shared} if layout.shared else {"format": "pt"}
    with whole_folder(to) as folder:
        save_file({name: tensor.contiguous() for name, tensor in tensors.items()}, folder / WEIGHTS, metadata=metadata)
        _verify_weights(tensors, folder / WEIGHTS)
        (folder / CONFIG).write_text(json.dumps(_make_config(lineage), indent=2) + "\n")
        (folder / CARD).write_text(card)
        shutil.copymode(folder / CARD, folder / WEIGHTS)  # safetensors creates files that only their owner can read
    return to


def _verify_weights(tensors: dict[str, Tensor], file: Path) -> None:
    """Raise OperatorError unless the file has exactly these tensors, bit for bit."""
    reloaded = load_file(file)
    is_identical = reloaded.keys() == tensors.keys() and all(
        torch.equal(raw_bytes(reloaded[name]), raw_bytes(tensor)) for name, tensor in tensors.items()
    )
    if not is_identical:
        raise OperatorError(f"{file} was not written correctly: check the disk")


def _make_config(lineage: LineageView) -> dict[str, Any]:
    """Return the content of config.json. It is only metadata: no model hub's library can create the model itself."""
    version = lineage.version
    origin = {
        "model": lineage.run.name,
        "task": lineage.run.recipe.task,
        "run": version.run,
        "version": version.n,
        "sha256": version.sha256,
        "recipe_sha256": lineage.recipe,
        "code_sha256": lineage.code_sha256 or None,
    }
    return {"model_type": "murmur", "murmur": origin}
