"""Gathers values from all ranks without pickle."""

import json
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from murmur.protocol.errors import OperatorError

from ..compute.ranks import Ranks
from ..compute.raw_bytes import raw_bytes
from ..data.loader_state import pack_state, unpack_state
from ..model.files import DTYPE_NAMES, TORCH_DTYPES

LENGTH_BYTES = 8  # size of the field that holds the header's length


def gather(values: Sequence[Any], ranks: Ranks, *, only_on: int | None = None) -> list[list[Any]]:
    """Return the values of every rank, in the order of the ranks. All ranks must call this together.

    Args:
        values: This rank's plain Python values and tensors. Tensors from an exchange have no gradients.
        ranks: The ranks that take part.
        only_on: Only this rank gets the values, on the CPU, and the others get an empty list.

    Raises:
        OperatorError: A value is neither plain nor a tensor.
    """
    if ranks.world == 1:
        return [[*values]]

    device = ranks.device if only_on is None else torch.device("cpu")
    message = _to_bytes(values, device)

    # Collectives need tensors of equal size, so every message is padded to the longest.
    sizes = [torch.zeros(1, dtype=torch.int64) for _ in range(ranks.world)]
    dist.all_gather(sizes, torch.tensor([len(message)]))
    largest_size = max(int(size) for size in sizes)
    padded = torch.cat([message, message.new_zeros(largest_size - len(message))])

    if only_on is not None:
        received = [torch.empty_like(padded) for _ in sizes] if ranks.rank == only_on else None
        dist.gather(padded, received, dst=only_on)
    else:
        received = [torch.empty_like(padded) for _ in sizes]
        dist.all_gather(received, padded)

    if received is None:
        return []
    return [_from_bytes(rank_bytes[: int(size)]) for rank_bytes, size in zip(received, sizes, strict=True)]


def _to_bytes(values: Sequence[Any], device: torch.device) -> Tensor:
    """Encode values as one uint8 tensor: the length of a JSON header, the header, and the bytes of each tensor.

    The header holds everything but the tensors, and the name, dtype and shape of each tensor.
    """
    try:
        structure, tensors = pack_state([*values], "t")
    except TypeError as error:
        raise OperatorError(f"processes cannot exchange this output or target: {error}") from None

    specs = [[name, DTYPE_NAMES[tensor.dtype], *tensor.shape] for name, tensor in tensors.items()]
    header = json.dumps([structure, specs]).encode()
    bodies = [raw_bytes(tensor.detach().to(device)) for tensor in tensors.values()]

    header_length = len(header).to_bytes(LENGTH_BYTES, "little")
    head = torch.frombuffer(bytearray(header_length + header), dtype=torch.uint8)
    return torch.cat([head.to(device), *bodies])


def _from_bytes(message: Tensor) -> list[Any]:
    """Decode the values that `_to_bytes` encoded."""
    header_length = int.from_bytes(message[:LENGTH_BYTES].cpu().numpy().tobytes(), "little")
    header_end = LENGTH_BYTES + header_length
    structure, specs = json.loads(message[LENGTH_BYTES:header_end].cpu().numpy().tobytes())

    tensors: dict[str, Tensor] = {}
    offset = header_end
    for name, dtype_name, *shape in specs:
        dtype = TORCH_DTYPES[dtype_name]
        length = torch.Size(shape).numel() * dtype.itemsize
        tensors[name] = message[offset : offset + length].clone().view(dtype).view(shape)  # the copy is aligned
        offset += length
    return unpack_state(structure, tensors)
