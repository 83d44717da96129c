"""Records which process has a context on which GPU, as `nvidia-smi` would show it.

If STAND_IN_CONTEXTS names a folder, each gets a file `<GPU>.<process id>` there. As with CUDA 12, selecting a device
creates a context, and so does the first tensor on it. CUDA_VISIBLE_DEVICES counts as it was when the driver started.
"""

import os
from pathlib import Path
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from .library import State


def install(state: State) -> None:
    folder = os.environ.get("STAND_IN_CONTEXTS")
    if not folder:
        return
    visible: list[str] = []
    count_devices = torch._C._cuda_getDeviceCount
    select_device = torch._C._cuda_setDevice

    def start_driver() -> int:
        if not visible or not state.driver_started:
            visible[:] = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3,4,5,6,7").split(",")
        return count_devices()

    def record(index: int) -> None:
        start_driver()
        Path(folder, f"{visible[index]}.{os.getpid()}").touch()

    def select(index: int) -> None:
        select_device(index)
        record(index)

    class NoticingTensors(TorchFunctionMode):
        def __torch_function__(self, function: Any, _types: Any, arguments: Any = (), options: Any = None) -> Any:
            result = function(*arguments, **(options or {}))
            if isinstance(result, torch.Tensor) and result.is_cuda:
                record(result.device.index)
            return result

    torch._C._cuda_getDeviceCount = start_driver
    torch._C._cuda_setDevice = select
    NoticingTensors().__enter__()
