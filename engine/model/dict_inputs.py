"""Finds out whether a model takes an example that is a dict with further keys as it is, or only one of its values."""

import copy
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from ..compute.devices import CPU, move
from ..compute.skipping import without_warnings
from ..compute.trees import clone_tensors
from ..compute.undo import untraced
from ..data.examples import HUGGING_FACE_INPUTS, TARGETS, as_pair, stack
from ..task.task import Task
from .files import build_model
from .side_effects import ModelState


@dataclass(frozen=True, slots=True)
class SelectKeys:
    """A collate function that stacks only two values of each dict."""

    input_key: Any
    target_key: Any

    def __call__(self, items: list[Any]) -> Any:
        return stack([(item[self.input_key], item[self.target_key]) for item in items])


def select_keys(task: Task, example: Any) -> SelectKeys | None:
    """Return a collate function if an example has one array besides its target, and the model takes only that.

    The further keys are then such things as a path or a number. A model that takes the whole dict still gets it.
    """
    if not isinstance(example, Mapping) or len(example) < 3 or example.keys() & HUGGING_FACE_INPUTS:
        return None
    target_keys = [key for key in example if key in TARGETS]
    array_keys = [key for key, value in example.items() if key not in TARGETS and getattr(value, "ndim", 0)]
    if len(target_keys) != 1 or len(array_keys) != 1:
        return None

    selecting = SelectKeys(array_keys[0], target_keys[0])
    model = build_model(copy.copy(task), CPU)  # a copy, because the task may remember its newest model
    try:
        whole_dict, _ = as_pair(stack([example, example]))
        if accepts(model, whole_dict):
            return None
    except TypeError, RuntimeError:  # a further value can't be stacked
        pass
    return selecting if accepts(model, selecting([example, example])[0]) else None


@torch.no_grad()
def accepts(model: nn.Module, inputs: Any) -> bool:
    """Return whether the model computes an output for these inputs, in evaluation mode. It stays as it is."""
    device = next(model.parameters(), torch.empty(0)).device
    with untraced(ModelState(model, evaluation=True)), without_warnings():
        try:
            model.eval()
            model(move(clone_tensors(inputs), device))
        except Exception:
            return False
    return True
