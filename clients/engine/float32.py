"""Ensures that float32 convolutions are computed in float32."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

import torch


def exact_convolutions() -> None:
    """Prevent cuDNN from rounding inputs of float32 convolutions to 10 bits (TF32), an error of about 5e-4.

    This is the default on GPUs since Ampere. It would cause differences between GPUs and CPUs, and between backends of
    a simulation. Use train.precision = "bf16" for more speed.
    """
    torch.backends.cudnn.allow_tf32 = False


@contextmanager
def caller_keeps_tf32() -> Generator[None]:
    """Restore the caller's own setting after the block."""
    allowed_before = torch.backends.cudnn.allow_tf32
    try:
        yield
    finally:
        torch.backends.cudnn.allow_tf32 = allowed_before
