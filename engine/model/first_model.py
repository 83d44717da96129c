"""Creates a run's first model at a site. It leaves unmasked, so by default only random weights are allowed."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import torch
from safetensors import safe_open

from murmur.protocol.errors import OperatorError
from murmur.protocol.tensors import read_layout

from ..task.kind import is_script
from ..task.task import Task
from .files import draw_model, initial_model
from .lora import LoRALinear

MAX_EQUAL_SHARE = 0.05  # share of equal values that random tensors never reach; in bfloat16, they have below 0.01
MAX_COMPARED_BYTES = 256 << 20


class MayBePrivate(OperatorError):
    """A first model is not known to be random, so it may describe its site."""


def create_first_model(task: Task, seed: int, path: Path, *, random_only: bool) -> None:
    """Write the task's initial model to `path`.

    Args:
        random_only: Build the model again with another seed, and refuse it if a tensor stays the same, wholly or in
            part. Such a tensor may have been loaded from a private file or computed from the site's data.

    Raises:
        MayBePrivate: The model is refused. Its file is then deleted.
    """
    if random_only and is_script(task):  # it has read its data before it names its model
        raise MayBePrivate(
            "this site can't tell whether a script puts data into its first model. Start the run with --task or "
            "--init, or ask the site to set create_models = true in its policy"
        ).without_data()

    adapters = set[str]()  # LoRA matrices are random, but have a seed of their own
    initial_model(task, seed, path, look=lambda module: adapters.update(_fresh_adapters(module)))
    if not random_only:
        return

    with _drawn_again(task, seed, path) as other_path:
        fixed_name = _find_fixed_tensor(path, other_path, adapters)
    if fixed_name is not None:
        path.unlink()
        raise MayBePrivate(
            f"the model's tensor {fixed_name!r} is not random, so it may be private. "
            "Start the run with --task or --init, or ask the site to set create_models = true in its policy",
            public="a tensor of the model is not random, so it may be private. "
            "Start the run with --task or --init, or ask the site to set create_models = true in its policy",
        )


def is_random(task: Task, seed: int, path: Path) -> bool:
    """Return whether a task's initial model in `path` is one that any site would create by default.

    A large model counts as not random, because it is probably pretrained and slow to build again.
    """
    if is_script(task) or path.stat().st_size > MAX_COMPARED_BYTES or read_layout(path).base:
        return False
    with _drawn_again(task, seed, path) as other_path:
        return are_independent(path, other_path)


def are_independent(path: Path, other_path: Path) -> bool:
    """Return whether two initial models of a task have no weights in common, like two random draws."""
    return not read_layout(path).base and _find_fixed_tensor(path, other_path, known_random=set()) is None


@contextmanager
def _drawn_again(task: Task, seed: int, path: Path) -> Generator[Path]:
    """Yield a file beside `path` with the task's model from the next seed."""
    other_path = path.with_name(f"{path.name}.other")
    try:
        draw_model(task, seed + 1, other_path)
        yield other_path
    finally:
        other_path.unlink(missing_ok=True)


def _fresh_adapters(module: torch.nn.Module) -> list[str]:
    """Return the names of LoRA matrices that have the random values of their own seed."""
    return [
        f"{name}.down.weight"
        for name, layer in module.named_modules()
        if isinstance(layer, LoRALinear) and layer.down.weight.cpu().equal(layer.initial_down())
    ]


def _find_fixed_tensor(path: Path, other_path: Path, known_random: set[str]) -> str | None:
    """Return the name of the first tensor that does not look random in two models from different seeds, if any."""
    with safe_open(path, "pt") as first, safe_open(other_path, "pt") as second:
        for name in first.keys():  # noqa: SIM118 (not iterable)
            if name not in known_random and _is_fixed(first.get_tensor(name), second.get_tensor(name)):
                return name
    return None


def _is_fixed(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Return whether more values are equal than chance explains.

    Zeros and ones are allowed, because usual initializers fill tensors, or parts of them, with these.
    """
    same = (first == second) | first.isnan()
    if same.all():
        return not any((first == constant).all() for constant in (0, 1))

    suspicious_values = int((same & (first != 0) & (first != 1)).sum())
    return suspicious_values > 3 + MAX_EQUAL_SHARE * first.numel()
