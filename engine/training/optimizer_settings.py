"""Settings of [train] that shape the optimizer: parameter groups, the schedule, and state kept between rounds."""

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Train

from ..task.job import Job

OPTIMIZER = "optimizer/"  # prefix of the optimizer's state in a client's local state


def apply_groups(optimizer: torch.optim.Optimizer, module: nn.Module, train: Train) -> None:
    """Divide the optimizer's single group by `train.lr_factors` and `train.weight_decays`.

    The longest matching pattern applies. Raises OperatorError for one that matches no trained parameter.
    """
    [default_group] = optimizer.param_groups
    trained_ids = {*map(id, default_group["params"])}
    trained = {name: parameter for name, parameter in module.named_parameters() if id(parameter) in trained_ids}
    for pattern in (*train.lr_factors, *train.weight_decays):
        if not any(fnmatchcase(name, pattern) for name in trained):
            raise OperatorError(
                f'"{pattern}" in train.lr_factors or train.weight_decays matches no trained parameter, such as '
                f"{', '.join([*trained][:3])}",
                summary="a pattern in train.lr_factors or train.weight_decays matches no trained parameter",
            )

    by_settings: dict[tuple[float, float], list[nn.Parameter]] = {}
    for name, parameter in trained.items():
        lr = train.lr * _longest_match(train.lr_factors, name, default=1.0)
        weight_decay = _longest_match(train.weight_decays, name, default_group["weight_decay"])
        by_settings.setdefault((lr, weight_decay), []).append(parameter)

    optimizer.param_groups = [
        default_group | {"params": parameters, "lr": lr, "weight_decay": weight_decay}
        for (lr, weight_decay), parameters in by_settings.items()
    ]


def _longest_match(by_pattern: Mapping[str, float], name: str, default: float) -> float:
    """Return the value of the longest pattern that matches the name; of equally long ones, the alphabetically first."""
    patterns = sorted(pattern for pattern in by_pattern if fnmatchcase(name, pattern))
    return by_pattern[max(patterns, key=len)] if patterns else default


def follow_schedule(optimizer: torch.optim.Optimizer, job: Job, step: int, steps: int) -> None:
    """Set the learning rates for step `step` of a round's `steps`, counted from 0.

    Sites differ in their number of steps, so the schedule follows the share of the run that is done.
    """
    factor = job.train.schedule_factor(steps_done(job, step, steps), job.rounds * steps)
    for group in optimizer.param_groups:
        initial_lr = group.setdefault("initial_lr", group["lr"])
        group["lr"] = initial_lr * factor


def steps_done(job: Job, step: int, steps: int) -> int:
    """Return how many steps of the run come before step `step` of this round's `steps`, missed rounds included."""
    return (job.round - 1) * steps + step


def state_of(optimizer: torch.optim.Optimizer) -> dict[str, Tensor]:
    """Return the optimizer's state as tensors to store, named "optimizer/<parameter's number>/<key>"."""
    state: dict[int, dict[str, Any]] = optimizer.state_dict()["state"]
    tensors: dict[str, Tensor] = {}
    for number, parameter_state in state.items():
        for key, value in parameter_state.items():
            if value is not None:
                tensors[f"{OPTIMIZER}{number}/{key}"] = torch.as_tensor(value)
    return tensors


def restore_state(optimizer: torch.optim.Optimizer, stored: Mapping[str, Tensor]) -> None:
    """Load the result of `state_of`, without its prefix."""
    state: dict[int, dict[str, Tensor]] = {}
    for name, tensor in stored.items():
        number, _, key = name.partition("/")
        state.setdefault(int(number), {})[key] = tensor.clone()
    optimizer.load_state_dict(optimizer.state_dict() | {"state": state})
