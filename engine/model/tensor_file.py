"""A file of tensors that takes no memory while it is open."""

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
        return self._read(name, first=0, shape=self._specs[name].shape)

    def chunks(self, name: str, size: int) -> Iterator[Tensor]:
        """Yield a tensor's values in flat chunks of `size` elements, without the memory for all of them."""
        numel = self._specs[name].numel
        for first in range(0, numel, size):
            yield self._read(name, first=first, shape=(min(size, numel - first),))

    def _read(self, name: str, *, first: int, shape: tuple[int, ...]) -> Tensor:
        tensor = torch.empty(shape, dtype=TORCH_DTYPES[self._specs[name].dtype], device=CPU)
        position = self._offsets[name] + first * tensor.element_size()
        unread = raw_bytes(tensor).numpy().data
        while unread:  # one call reads at most 2 GiB
            count = os.preadv(self._descriptor, [unread], position)
            if not count:
                raise BadUpdate(f"the file ends within {name!r}")
            position += count
            unread = unread[count:]
        return tensor

    def __contains__(self, name: object) -> bool:
        return name in self._specs

    def __iter__(self) -> Iterator[str]:
        return iter(self._specs)

    def __len__(self) -> int:
        return len(self._specs)
