"""Creates and resizes storages on a device, which the CPU build refuses. Copies of models and FSDP need this."""

from typing import Any

import torch
from torch import UntypedStorage

from .library import Library


def install(library: Library) -> None:
    create_on_host = UntypedStorage.__new__
    resize_on_host = UntypedStorage.resize_

    def create(cls: type[UntypedStorage], *arguments: Any, **options: Any) -> UntypedStorage:
        device = torch.device(options.get("device") or "cpu")
        if device.type != "cuda":
            return create_on_host(cls, *arguments, **options)
        size_bytes = arguments[0] if arguments else 0
        return torch.empty(size_bytes, dtype=torch.uint8, device=device).untyped_storage()

    def resize(storage: UntypedStorage, size_bytes: int) -> UntypedStorage:
        if not storage.is_cuda:
            return resize_on_host(storage, size_bytes)
        library.resize(storage, size_bytes)
        return storage

    UntypedStorage.__new__ = staticmethod(create)
    UntypedStorage.resize_ = resize
