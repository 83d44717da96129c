"""Creates a run's first model at a site. It leaves unmasked, so by default only random weights are allowed."""

from __future__ import annotations

from pathlib import Path

import torch
from safetensors import safe_open

from murmur.protocol.errors import OperatorError

from ..task import Task
from .model.lora import LoRALinear
from .state import initial_model

CHANCE = 0.05  # share of equal values that random tensors never reach; in bfloat16, they have below 0.01


def create_first_model(task: Task, seed: int, path: Path, *, random_only: bool) -> None:
    """Write the task's initial model.

    random_only: raise OperatorError for a tensor that another seed leaves unchanged, wholly or in part. It may have
    been loaded from a private file or computed from the site's data.
    """
    adapters = set[str]()
    initial_model(task, seed, path, look=lambda module: adapters.update(_fresh_adapters(module)))
    if not random_only:
        return
    other = path.with_name(f"{path.name}.other")
    try:
        initial_model(task, seed + 1, other)
        fixed = _fixed_tensor(path, other, adapters)
    finally:
        other.unlink(missing_ok=True)
    if fixed is not None:
        path.unlink()
        raise OperatorError(
            f"the model's tensor {fixed!r} is not random, so it may be private. Start the run with --task or --init, "
            "or ask the site to set create_models = true in its policy"
        )


def _fresh_adapters(module: torch.nn.Module) -> list[str]:
    """The names of LoRA matrices that have the random values of their own seed."""
    layers = ((name, layer) for name, layer in module.named_modules() if isinstance(layer, LoRALinear))
    return [f"{name}.down.weight" for name, layer in layers if layer.down.weight.cpu().equal(layer.initial_down())]


def _fixed_tensor(one: Path, other: Path, random: set[str]) -> str | None:
    with safe_open(one, "pt") as first, safe_open(other, "pt") as second:
        for name in first.keys():  # noqa: SIM118 (not iterable)
            if name not in random and _is_fixed(first.get_tensor(name), second.get_tensor(name)):
                return name
    return None


def _is_fixed(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Whether more values are equal than chance explains. Usual initializers fill tensors, or parts, with 0 or 1."""
    same = (one == other) | one.isnan()
    if same.all():
        return not any((one == n).all() for n in (0, 1))
    return int((same & (one != 0) & (one != 1)).sum()) > 3 + CHANCE * one.numel()
