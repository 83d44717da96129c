"""Keeps the trial passes before a training within the GPU memory that a training step needs."""

from collections.abc import Generator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from ..compute.devices import CPU

OFFLOADED_BYTES = 2 << 30  # of main memory for one rank's activations; all ranks of a machine need it at once


@contextmanager
def activations_on_cpu(module: nn.Module) -> Generator[None]:
    """Keep what backward passes need in main memory, up to OFFLOADED_BYTES. The module's weights are not copied."""
    weights = {parameter.untyped_storage().data_ptr() for parameter in module.parameters() if parameter.is_cuda}
    if not weights:
        yield
        return

    offloaded_bytes = 0

    def is_activation(tensor: Tensor) -> bool:
        if type(tensor) is not Tensor or tensor.layout != torch.strided or tensor.is_nested:
            return False
        # A part of a larger tensor would come back with other strides, which some kernels refuse.
        storage = tensor.untyped_storage()
        return storage.nbytes() == tensor.nbytes and storage.data_ptr() not in weights

    def offload(tensor: Tensor) -> tuple[Tensor, torch.device]:
        nonlocal offloaded_bytes
        if not is_activation(tensor) or offloaded_bytes + tensor.nbytes > OFFLOADED_BYTES:
            return tensor.detach(), tensor.device
        offloaded_bytes += tensor.nbytes
        return tensor.detach().to(CPU), tensor.device

    def fetch(saved: tuple[Tensor, torch.device]) -> Tensor:
        tensor, device = saved
        return tensor.to(device)

    with torch.autograd.graph.saved_tensors_hooks(offload, fetch):
        yield
