"""The functions that `torch.cuda` calls in a CUDA build. Many exist in any build, as part of `torch.accelerator`.

Some are wrapped only to get an object of their own: torch.compile fails if it finds one function under two names.
"""

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import torch

from .library import State
from .settings import Settings, read_settings


def install(state: State, settings: Settings) -> None:
    _install_driver(state)
    _install_devices(settings)
    _install_memory(state, settings.memory_bytes)
    _install_streams(state)


def _install_driver(state: State) -> None:
    def count_visible() -> int:
        """Count without starting the driver, as NVML does. Until its start, CUDA_VISIBLE_DEVICES may hide devices."""
        if not state.driver_started:
            state.device_count = min(state.device_count, read_settings().visible_gpus)
        return state.device_count

    def count_devices() -> int:
        count_visible()
        state.driver_started = True  # so `torch.cuda.is_available()` makes the device unusable in forked children
        return state.device_count

    def start() -> None:
        indices = range(count_devices())
        torch.cuda.default_generators = tuple(torch.ops.stand_in.default_generator(index) for index in indices)

    torch._C._has_cuda = True
    torch._C._cuda_init = start
    torch._C._cuda_getDeviceCount = count_devices
    torch.cuda._device_count_nvml = count_visible
    torch.cuda._is_in_bad_fork = lambda: bool(state.forked_after_start)
    torch.cuda._cudart = SimpleNamespace()
    torch.cuda._queued_calls.clear()  # checks of the real hardware, which would run at the start


def _install_devices(settings: Settings) -> None:
    def exchange_device(index: int) -> int:
        if index < 0:  # torch's way to keep the current device
            return -1
        return torch._C._accelerator_exchangeDevice(index)

    def properties(index: int) -> SimpleNamespace:
        return SimpleNamespace(
            name="Stand-in GPU",
            uuid=UUID(int=index),
            major=settings.capability,
            minor=0,
            total_memory=settings.memory_bytes,
            multi_processor_count=1,
        )

    torch.cuda._get_device_properties = properties
    torch._C._cuda_getArchFlags = lambda: ""
    torch._C._cuda_getDevice = torch._C._accelerator_getDeviceIndex
    torch._C._cuda_setDevice = torch._C._accelerator_setDeviceIndex
    torch.cuda._exchange_device = exchange_device
    torch.cuda._maybe_exchange_device = lambda index: exchange_device(index)


def _install_memory(state: State, total_bytes: int) -> None:
    def statistics(device: int) -> dict[str, Any]:
        usage = {"all": {"current": state.used_bytes, "peak": state.peak_bytes}}
        return {"allocated_bytes": usage, "reserved_bytes": usage}

    def reset_peak(device: int) -> None:
        state.peak_bytes = state.used_bytes

    def set_limit(fraction: float, device: int) -> None:
        state.limit_bytes = int(fraction * total_bytes)

    torch._C._cuda_memoryStats = statistics
    torch._C._cuda_resetPeakMemoryStats = reset_peak
    torch._C._cuda_setMemoryFraction = set_limit
    torch._C._cuda_emptyCache = lambda: None
    torch.cuda._cudart.cudaMemGetInfo = lambda device: (total_bytes - state.used_bytes, total_bytes)


def _install_streams(state: State) -> None:
    def only_stream(device: torch.device | int | None = None) -> torch.Stream:
        return torch.accelerator.current_stream(device)

    def set_sync_debug_mode(mode: int) -> None:
        state.sync_debug_mode = mode

    torch.cuda.Stream = torch.Stream
    torch.cuda.Event = torch.Event
    torch.cuda.stream = lambda stream: nullcontext()
    torch.cuda.current_stream = only_stream
    torch.cuda.default_stream = only_stream
    torch.cuda.is_current_stream_capturing = lambda: False
    torch._C._cuda_getCurrentRawStream = lambda device: 0
    torch._C._cuda_synchronize = torch.accelerator.synchronize
    torch._C._cuda_set_sync_debug_mode = set_sync_debug_mode
    torch._C._cuda_get_sync_debug_mode = lambda: state.sync_debug_mode
