"""Writes a version as a folder for model hubs: weights, a model card, and a config with its origin."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from murmur.aggregation.control_variates import extras
from murmur.clients.engine.model.local_state import load_model
from murmur.clients.engine.state import map_tensors, named_tensors
from murmur.clients.task import Task
from murmur.protocol.errors import OperatorError
from murmur.protocol.tensors import read_layout
from murmur.protocol.views.registry import LineageView

WEIGHTS = "model.safetensors"
CONFIG = "config.json"
CARD = "README.md"


def write_folder(version: Path, lineage: LineageView, card: str, to: Path, *, task: Task | None = None) -> Path:
    """Write the folder, and verify the weights by reading them back; returns it.

    task: adds parts that are not sent, as created by the task; without it, the folder has the content of the version's
    file.
    Raises OperatorError for a folder that is not empty, and if the version needs a task and none was given.
    """
    check_empty(to)
    layout = read_layout(version)
    if task is None and layout.base:
        raise OperatorError("this version needs the frozen base that the task builds: add --task")
    beside = {t.name for t in extras(layout)}
    tensors = (
        {name: t for name, t in map_tensors(version, layout).items() if name not in beside}
        if task is None
        else named_tensors(load_model(task, version))
    )
    to.mkdir(parents=True, exist_ok=True)
    save_file({name: t.contiguous() for name, t in tensors.items()}, to / WEIGHTS, metadata={"format": "pt"})
    _check(tensors, to / WEIGHTS)
    (to / CONFIG).write_text(json.dumps(_config(lineage), indent=2) + "\n")
    (to / CARD).write_text(card)
    shutil.copymode(to / CARD, to / WEIGHTS)  # safetensors creates files that only their owner can read
    return to


def check_empty(to: Path) -> None:
    if to.exists() and any(to.iterdir()):
        raise OperatorError(f"{to} is not empty: choose another folder")


def _check(tensors: dict[str, Tensor], file: Path) -> None:
    found = load_file(file)
    same = found.keys() == tensors.keys() and all(torch.equal(_bits(found[n]), _bits(t)) for n, t in tensors.items())
    if not same:
        raise OperatorError(f"{file} was not written correctly: check the disk")


def _bits(tensor: Tensor) -> Tensor:
    return tensor.contiguous().flatten().view(torch.uint8)


def _config(lineage: LineageView) -> dict[str, Any]:
    """Metadata for loaders; no model hub's library can create the model itself."""
    v = lineage.version
    r = lineage.run.recipe
    facts = {"task": r.task, "run": v.run, "version": v.n, "sha256": v.sha256, "recipe_sha256": lineage.recipe}
    return {"model_type": "murmur", "murmur": {"model": lineage.run.name, **facts, "code_sha256": lineage.code or None}}
