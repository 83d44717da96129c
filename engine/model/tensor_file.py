"""A file of tensors that takes no memory while it is open."""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterator, Mapping
from pathlib import Path

import torch
from torch import Tensor

from murmur.aggregation.algorithm.files import TORCH_DTYPES
from murmur.protocol.errors import BadUpdate
from murmur.protocol.tensors import Layout

from ..compute.devices import CPU
from ..compute.raw_bytes import raw_bytes


class TensorFile(Mapping[str, Tensor]):
    """The tensors of a checked file. Each access reads one into new memory, also after the file was deleted.

    The pages of a memory-mapped file would count as the process's memory for as long as any of its tensors is in use.
    """

    def __init__(self, path: Path, layout: Layout) -> None:
        self._specs = {spec.name: spec for spec in layout.tensors}
        self._offsets = layout.offsets()
        self._descriptor = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self._descriptor)

    def __getitem__(self, name: str) -> Tensor:
        spec = self._specs[name]
        tensor = torch.empty(spec.shape, dtype=TORCH_DTYPES[spec.dtype], device=CPU)
        unread = raw_bytes(tensor).numpy().data
        while unread:  # one call reads at most 2 GiB
            count = os.preadv(self._descriptor, [unread], self._offsets[name] + spec.nbytes - len(unread))
            if not count:
                raise BadUpdate(f"the file ends within {name!r}")
            unread = unread[count:]
        return tensor

    def __contains__(self, name: object) -> bool:
        return name in self._specs

    def __iter__(self) -> Iterator[str]:
        return iter(self._specs)

    def __len__(self) -> int:
        return len(self._specs)
