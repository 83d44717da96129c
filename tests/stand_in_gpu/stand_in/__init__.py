"""A stand-in GPU: the device type "cuda" without the hardware. docs/contributing/testing.md says what it can show.

Its memory is host memory, and the CPU's kernels compute. The C++ code in ../device registers the device with torch's
dispatcher. This package compiles that code, and adds what a CUDA build has in Python. Autograd, autocast, DDP and most
of `torch.cuda` remain torch's own code.

Nothing here imports torch before the program does, because some of Murmur's processes must run without it.
"""

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

from .settings import Settings, read_settings


def activate() -> None:
    """Add the devices to /dev now, and to torch when it is imported."""
    settings = read_settings()
    if not settings.visible_gpus:
        return
    sys.meta_path.insert(0, _InstallAfterTorch())
    _add_device_files(settings.gpus)


class _InstallAfterTorch:
    """An import hook that installs the stand-in as the last step of `import torch`."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name) if name == "torch" else None
        if spec is None or spec.loader is None:
            return None
        import_torch = spec.loader.exec_module

        def import_and_install(module: ModuleType) -> None:
            import_torch(module)
            settings = read_settings()  # again: a program may hide the GPUs before it imports torch
            if settings.visible_gpus:
                _install(settings)

        spec.loader.exec_module = import_and_install
        return spec


def _install(settings: Settings) -> None:
    import torch

    from . import contexts, cuda_api, nccl, operators, storage
    from .library import Library

    library = Library(settings)
    cuda_api.install(library.state, settings)
    storage.install(library)
    operators.install()
    nccl.install()
    contexts.install(library.state)
    torch.stand_in = library.state  # for tests, which read `torch.stand_in.waits`


def _add_device_files(gpus: int) -> None:
    """List the driver's files in /dev, by which an agent counts GPUs without torch."""
    real_listdir = os.listdir

    def listdir(path: Any = ".") -> list[str]:
        names = real_listdir(path)
        if path == "/dev":
            names += [f"nvidia{index}" for index in range(gpus)]
        return names

    os.listdir = listdir
