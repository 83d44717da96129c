"""Lets a user's module compute on a simulation's GPU outside of a job."""

from collections.abc import Generator
from contextlib import contextmanager

import torch
from torch import nn

from .cuda_rules import caller_keeps_rules, compute_as_on_cpu
from .lending import lend, returning_lent_modules


@contextmanager
def on_device(module: nn.Module, device: torch.device) -> Generator[None]:
    """Let the module compute on the device inside the block, by the same rules as in training, then move it back."""
    with lend(module, device), returning_lent_modules(), caller_keeps_rules():
        compute_as_on_cpu(device)
        yield
