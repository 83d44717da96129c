"""Hashes the rows of a data set, by which its site notices which of them have changed."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import torch

from murmur.protocol.row_hashes import Rows

from ..compute.devices import default_device
from ..compute.randomness import RandomState, seed_all
from ..compute.raw_bytes import raw_bytes
from ..compute.undo import States, untraced
from .digests import NOT_COMPARABLE, digest_of
from .sources import Stream, as_tensors, is_map_style
from .state import DataState, data_parts

ROWS_AT_ONCE = 256


def hash_dataset(dataset: Any, examples: int, key: str) -> Rows:
    """Return the rows of a data set, and leave no trace in it. Examples that can't be compared are only counted."""
    if not isinstance(dataset, Stream) and is_map_style(dataset):
        storage = as_tensors(dataset)
        contents = _tensor_rows(*storage, len(dataset)) if storage else _examples(dataset)
        state = States(RandomState(default_device()), DataState(data_parts("train", dataset)))
        with untraced(state), suppress(Exception):  # the training reports an example that can't be read
            return Rows.of(contents, len(dataset), bytes.fromhex(key))
    return Rows(examples)


def _tensor_rows(tensors: Sequence[torch.Tensor], selected: torch.Tensor | None, examples: int) -> Iterator[bytes]:
    all_rows = torch.arange(examples, device="cpu") if selected is None else selected

    for rows in all_rows.split(ROWS_AT_ONCE):
        parts = [tensor.detach()[rows.to(tensor.device)].cpu() for tensor in tensors]
        table = torch.cat([raw_bytes(part).reshape(len(rows), -1) for part in parts], 1)
        yield from (row.tobytes() for row in table.numpy())


def _examples(dataset: Any) -> Iterator[bytes]:
    device = default_device()
    for row in range(len(dataset)):
        seed_all(0, device)  # so that most augmentations give the same values each time
        digest = digest_of(dataset[row])
        if digest == NOT_COMPARABLE:
            raise TypeError("the example has no values that can be compared")
        yield digest
