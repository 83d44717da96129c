"""Runs a built-in task's model on a GPU outside of training: for features, predictions and answers."""

from collections.abc import Generator
from contextlib import contextmanager

import torch
from torch import nn


@contextmanager
def on_best_device(module: nn.Module) -> Generator[torch.device]:
    """Yield the device on which a module is within the block: its own GPU, this process's GPU, or else the CPU.

    Afterwards, the module is where it was.
    """
    original_device = next((parameter.device for parameter in module.parameters()), torch.device("cpu"))
    moves_to_gpu = original_device.type == "cpu" and torch.cuda.is_available()
    device = torch.device("cuda") if moves_to_gpu else original_device
    try:
        module.to(device)
        yield device
    finally:
        module.to(original_device)
