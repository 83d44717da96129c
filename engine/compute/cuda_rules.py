"""Makes CUDA compute what a CPU computes, where PyTorch has other rules for it.

Sites with and without GPUs run the same task, so a task that trains on a CPU must train alike on a GPU.
"""

import re
import warnings
from collections.abc import Generator
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from torch import Tensor

# How torch says that a tensor is on the wrong device.
_WRONG_DEVICE = re.compile(
    r"same device|on device \S+ is not on|can't convert cuda|should be the same.*cuda|cuda.*should be the same"
    r"|indices should be either on cpu|device type for generator|expected device"
)
DEVICE_ADVICE = (
    "this site computes on a GPU. Create tensors with device=output.device, register constants as buffers of the model "
    "or the criterion, and call .float().cpu() before NumPy: see docs/gpu.md"
)
_FAILED_ASSERTION = re.compile("device-side assert")
ASSERTION_ADVICE = (
    'a class or an index is probably out of range. A GPU does not say which: run it with CUDA_VISIBLE_DEVICES="" to '
    "get the CPU's message"
)


def compute_as_on_cpu(device: torch.device) -> None:
    """Give this process the CPU's rules for a GPU. `caller_keeps_rules` undoes it.

    By default, cuDNN rounds the inputs of float32 convolutions to 10 bits (TF32), an error of about 5e-4. That is
    switched off; train.precision = "bf16" is the way to more speed. Two operations that only CUDA refuses are allowed.
    """
    if device.type == "cuda":
        torch.backends.cudnn.allow_tf32 = False
        lenient_kernels()


@contextmanager
def caller_keeps_rules() -> Generator[None]:
    """Restore the caller's TF32 settings and CUDA's own rules after the block."""
    cudnn: Any = torch.backends.cudnn
    had_kernels = lenient_kernels.cache_info().currsize > 0
    precisions = [(operation, operation.fp32_precision) for operation in (cudnn.conv, cudnn.rnn)]
    try:
        allowed_tf32 = cudnn.allow_tf32
    except RuntimeError:  # torch refuses to read it once the newer settings above contradict it
        allowed_tf32 = True

    try:
        yield
    finally:
        cudnn.allow_tf32 = allowed_tf32
        for operation, precision in precisions:
            if operation.fp32_precision != precision:
                operation.fp32_precision = precision
        if not had_kernels:
            lenient_kernels.cache_clear()


@contextmanager
def explaining_devices() -> Generator[None]:
    """Add the remedy to an error about a tensor on the wrong device, or about a failed assertion in a kernel."""
    try:
        yield
    except (RuntimeError, TypeError) as error:
        for symptom, advice in ((_WRONG_DEVICE, DEVICE_ADVICE), (_FAILED_ASSERTION, ASSERTION_ADVICE)):
            is_explained = advice in getattr(error, "__notes__", ())
            if symptom.search(str(error)) and not is_explained:
                error.add_note(advice)
        raise


@cache
def lenient_kernels() -> torch.library.Library:
    """Register the kernels below. torch uses them for as long as the cache holds the returned object."""
    library = torch.library.Library("aten", "IMPL")
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "(?s).*Overriding a previously registered kernel")
        library.impl("_pack_padded_sequence", _pack_padded_sequence, "CUDA")
        library.impl("binary_cross_entropy", _binary_cross_entropy, "AutocastCUDA")
    return library


def _pack_padded_sequence(padded: Tensor, lengths: Tensor, batch_first: bool) -> tuple[Tensor, Tensor]:
    """Accept lengths on the GPU. A script would have left them on the CPU, but the engine moves a whole batch."""
    # The kernel that is registered for the CPU serves every device.
    any_device = torch.DispatchKeySet(torch.DispatchKey.CPU)  # pyright: ignore[reportPrivateImportUsage]: documented
    return torch.ops.aten._pack_padded_sequence.default.redispatch(any_device, padded, lengths.cpu(), batch_first)  # pyright: ignore[reportPrivateUsage]: an operator's name


def _binary_cross_entropy(*arguments: Any) -> Tensor:
    """Compute nn.BCELoss in float32 under autocast, as a CPU does."""
    widened = [
        argument.float() if isinstance(argument, Tensor) and argument.dtype != torch.float64 else argument
        for argument in arguments
    ]
    with torch.autocast("cuda", enabled=False):
        return torch.ops.aten.binary_cross_entropy.default(*widened)
