"""Errors that occurred on GPUs, reproduced on the CPU."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from murmur.clients.engine.data.batches import load
from murmur.clients.engine.float32 import caller_keeps_tf32
from murmur.clients.engine.parallel.ranks import Ranks, out_of_memory
from murmur.clients.engine.training.gradient_hooks import FedAvg
from murmur.clients.engine.training.optimizer_step import Stepper
from murmur.protocol.recipe_training import Train


@pytest.mark.parametrize(
    ("said", "full"),
    [
        ("CUDA error: out of memory", True),
        ("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`", True),
        ("cuDNN error: CUDNN_STATUS_ALLOC_FAILED", True),
        ("NCCL error: unhandled cuda error ... Cuda failure 2 'out of memory'", True),
        ("[enforce fail at alloc_cpu.cpp:117] DefaultCPUAllocator: can't allocate memory", True),
        ("CUDA error: an illegal memory access was encountered", False),
    ],
)
def test_every_library_s_words_for_a_full_memory_are_known(said: str, full: bool):
    assert out_of_memory(RuntimeError(said)) is full
    assert out_of_memory(torch.AcceleratorError(said)) is full


def test_the_loss_scale_is_where_the_gradients_are():
    """With parallel.offload, gradients are on the CPU and losses on the GPU."""
    parameters = [nn.Parameter(torch.zeros(2))]
    local = FedAvg({"w": parameters[0]})
    stepper = Stepper(parameters, Train(precision="fp16"), local, torch.device("meta"))  # represents a GPU
    assert stepper.scaler._scale.device.type == "cpu"


def test_batches_of_tensors_are_pinned_for_a_gpu(monkeypatch: pytest.MonkeyPatch):
    pinned: list[torch.Tensor] = []
    monkeypatch.setattr(torch.Tensor, "pin_memory", lambda tensor: pinned.append(tensor) or tensor)
    data = TensorDataset(torch.arange(6.0), torch.arange(6))
    for pin, count in ((True, 4), (False, 0)):
        pinned.clear()
        assert len([*load(data, torch.arange(6).split(3), pin=pin)]) == 2
        assert len(pinned) == count


def test_float32_convolutions_are_exact_and_the_caller_keeps_its_setting(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", True)  # torch's default
    with caller_keeps_tf32():
        Ranks.alone()
        assert not torch.backends.cudnn.allow_tf32
    assert torch.backends.cudnn.allow_tf32
