"""Settings of [train] that shape the optimizer: parameter groups, the schedule, and state kept between rounds."""

from __future__ import annotations

import math
from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe_sections import Train

from ...job import Job

OPTIMIZER = "optimizer/"  # prefix of the optimizer's state in a client's local state


def apply_groups(optimizer: torch.optim.Optimizer, module: nn.Module, train: Train) -> None:
    """Divide the optimizer's single group by `train.lr_factors` and `train.weight_decays`.

    The longest matching pattern applies. Raises OperatorError for one that matches no trained parameter.
    """
    named = {name: p for name, p in module.named_parameters() if p.requires_grad}
    for pattern in (*train.lr_factors, *train.weight_decays):
        if not any(fnmatchcase(name, pattern) for name in named):
            raise OperatorError(
                f'"{pattern}" in train.lr_factors or train.weight_decays matches no trained parameter, such as '
                f"{', '.join([*named][:3])}"
            )
    [usual], groups = optimizer.param_groups, dict[tuple[float, float], list[nn.Parameter]]()
    for name, p in named.items():
        lr = train.lr * _matching(train.lr_factors, name, 1.0)
        groups.setdefault((lr, _matching(train.weight_decays, name, usual["weight_decay"])), []).append(p)
    optimizer.param_groups = [usual | {"params": ps, "lr": lr, "weight_decay": wd} for (lr, wd), ps in groups.items()]


def _matching(by_pattern: Mapping[str, float], name: str, default: float) -> float:
    patterns = sorted(pattern for pattern in by_pattern if fnmatchcase(name, pattern))
    return by_pattern[max(patterns, key=len)] if patterns else default


def follow_schedule(optimizer: torch.optim.Optimizer, job: Job, step: int, steps: int) -> None:
    """Set the learning rates for step `step` of a round's `steps`, counted from 0.

    Sites differ in their number of steps, so the schedule follows the share of the run that is done.
    """
    train = job.train
    if not job.rounds:
        raise OperatorError("train.schedule and train.warmup need the run's number of rounds: upgrade the coordinator")
    done = (job.round - 1) * steps + step
    total = job.rounds * steps
    warmup = round(train.warmup * total)
    decayed = min(1.0, (done - warmup) / max(total - warmup, 1))
    factor = {"constant": 1.0, "linear": 1 - decayed, "cosine": (1 + math.cos(math.pi * decayed)) / 2}[train.schedule]
    for group in optimizer.param_groups:
        group["lr"] = group.setdefault("initial_lr", group["lr"]) * ((done + 1) / warmup if done < warmup else factor)


def state_of(optimizer: torch.optim.Optimizer) -> dict[str, Tensor]:
    """The optimizer's state as tensors to store."""
    state: dict[int, dict[str, Any]] = optimizer.state_dict()["state"]
    entries = ((f"{OPTIMIZER}{number}/{key}", value) for number, own in state.items() for key, value in own.items())
    return {name: torch.as_tensor(value) for name, value in entries if value is not None}


def restore_state(optimizer: torch.optim.Optimizer, stored: Mapping[str, Tensor]) -> None:
    """Load the result of `state_of`, without its prefix."""
    state: dict[int, dict[str, Tensor]] = {}
    for name, tensor in stored.items():
        number, _, key = name.partition("/")
        state.setdefault(int(number), {})[key] = tensor.clone()
    optimizer.load_state_dict(optimizer.state_dict() | {"state": state})
