"""Contexts that hide the GPU, or prove that it was used."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import torch


def skip_on_one_gpu() -> None:
    if torch.cuda.device_count() == 1:
        pytest.skip("needs two GPUs")


@contextmanager
def without_gpu() -> Iterator[None]:
    """Hide the GPUs, for code that would choose one by itself."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.cuda, "is_available", lambda: False)
        yield


@contextmanager
def using_gpu() -> Iterator[None]:
    """Fail unless the block allocates memory on the GPU."""
    gc.collect()  # memory that is freed in the block would hide what it allocates
    torch.cuda.reset_peak_memory_stats()
    allocated_before = torch.cuda.memory_allocated()
    yield
    assert torch.cuda.max_memory_allocated() > allocated_before
