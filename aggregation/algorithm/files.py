"""Files of versions and server states, read and written as tensors for an algorithm's functions."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from murmur.protocol.algorithms import SENT
from murmur.protocol.errors import OperatorError
from murmur.protocol.tensors import Layout, TensorSpec, map_file, read_layout, write_file

from .tensors import Tensors

DTYPE_NAMES = {  # dtype names in files
    torch.float64: "F64",
    torch.float32: "F32",
    torch.bfloat16: "BF16",
    torch.float16: "F16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}
TORCH_DTYPES = {name: dtype for dtype, name in DTYPE_NAMES.items()}
_MOMENT_PREFIX = "optimizer/"  # prefix for the state of the recipe's own optimizer


@dataclass(kw_only=True)
class ServerState:
    """What a server stores between rounds.

    Attributes:
        values: The algorithm's `server.state`.
        moments: The state of the recipe's own optimizer.
        reports: Each client's newest metrics.
        asked: The clients that took part in the last round.
    """

    values: dict[str, Any] = field(default_factory=dict[str, Any])
    moments: dict[str, Tensor] = field(default_factory=dict[str, Tensor])
    reports: dict[str, dict[str, float]] = field(default_factory=dict[str, dict[str, float]])
    asked: tuple[str, ...] = ()


@dataclass(kw_only=True)
class Version:
    """A version's tensors: parameters, buffers such as BatchNorm's running means, and those the server adds."""

    model: Tensors = field(default_factory=Tensors)
    buffers: Tensors = field(default_factory=Tensors)
    sent: dict[str, Tensors] = field(default_factory=dict[str, Tensors])


def pack(values: Mapping[str, Any], owner: str, **extra: Any) -> dict[str, Tensor]:
    """Convert an algorithm's state to named tensors that a safetensors file can hold.

    A tensor is stored as "one/<name>". A mapping of tensors is stored as "many/<n>/<key>", where n is its position,
    from 1, in an index. That index also has all other values, and is stored as JSON in the byte tensor "values".

    Args:
        values: The state: tensors, mappings of tensors, and JSON values.
        owner: Whose state it is, for messages.
        **extra: Further JSON values to store next to the state.

    Raises:
        OperatorError: A value can't be stored.
    """
    tensors = dict[str, Tensor]()
    index = dict[str, Any]()
    for name, value in values.items():
        if isinstance(value, Tensor):
            tensors[f"one/{name}"] = value
        elif _is_tensor_mapping(value):
            index[name] = {"tensors": [*value]}
            tensors |= {f"many/{len(index)}/{key}": tensor for key, tensor in value.items()}
        else:
            description = f"{owner} keeps {name!r} in its state, a {type(value).__name__}"
            index[name] = {"value": _as_json_value(value, description)}

    index_bytes = json.dumps({"state": index, **extra}).encode()
    return tensors | {"values": torch.frombuffer(bytearray(index_bytes), dtype=torch.uint8)}


def _is_tensor_mapping(value: Any) -> bool:
    if not isinstance(value, Mapping):
        return False
    return all(isinstance(member, Tensor) for member in cast("Mapping[str, Any]", value).values())


def _as_json_value(value: Any, description: str) -> Any:
    """Return the value as JSON reads it back; raise OperatorError if that changes it. A tuple may become a list."""
    try:
        restored = json.loads(json.dumps(value, allow_nan=False))
    except (TypeError, ValueError) as error:
        raise OperatorError(f"{description}, which can't be saved ({error}): keep tensors, numbers and text") from None
    if restored != value and not isinstance(value, tuple):
        raise OperatorError(f"{description}, which would be read back as {str(restored)[:80]}: keys must be text")
    return restored


def unpack(tensors: Mapping[str, Tensor]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Reverse `pack`: return the state and the extra values. Both are empty if nothing was packed."""
    if "values" not in tensors:
        return {}, {}
    extra: dict[str, Any] = json.loads(tensors["values"].numpy().tobytes())
    index = extra.pop("state")

    state: dict[str, Any] = {
        name.removeprefix("one/"): tensor for name, tensor in tensors.items() if name.startswith("one/")
    }
    for position, (name, entry) in enumerate(index.items(), 1):
        if "value" in entry:
            state[name] = entry["value"]
        else:
            state[name] = Tensors({key: tensors[f"many/{position}/{key}"] for key in entry["tensors"]})
    return state, extra


def write_state(path: Path, state: ServerState, owner: str) -> None:
    """Write a server's state; raise OperatorError, naming its owner, for a value that can't be stored."""
    tensors = pack(state.values, owner, reports=state.reports, asked=state.asked)
    write_tensors(path, tensors | {_MOMENT_PREFIX + name: moment for name, moment in state.moments.items()})


def read_state(path: Path | None) -> ServerState:
    """Read a server's state; empty if there is no file."""
    if path is None:
        return ServerState()
    tensors = read_tensors(path)
    values, extra = unpack(tensors)
    moments = {
        name.removeprefix(_MOMENT_PREFIX): tensor for name, tensor in tensors.items() if name.startswith(_MOMENT_PREFIX)
    }
    return ServerState(values=values, moments=moments, reports=extra["reports"], asked=tuple(extra["asked"]))


def read_version(path: Path) -> Version:
    """Read copies of a version's tensors, sorted into parameters, buffers and `server.sent`."""
    version = Version()
    buffer_names = read_layout(path).buffers
    for name, tensor in read_tensors(path).items():
        if name.startswith(SENT):
            group, _, inner_name = name.removeprefix(SENT).partition("/")
            version.sent.setdefault(group, Tensors())[inner_name] = tensor
        elif name in buffer_names:
            version.buffers[name] = tensor
        else:
            version.model[name] = tensor
    return version


def write_version(path: Path, version: Version, previous: Layout) -> None:
    """Write a version with the dtypes of the previous one. The tensors of `version.sent` are stored as buffers."""
    dtypes = {spec.name: TORCH_DTYPES[spec.dtype] for spec in previous.tensors}
    sent = dict[str, Tensor]()
    for group, group_tensors in version.sent.items():
        sent |= {f"{SENT}{group}/{name}": tensor for name, tensor in group_tensors.items()}

    tensors = {**version.model, **version.buffers, **sent}
    tensors = {name: tensor.to(dtypes.get(name, tensor.dtype)) for name, tensor in tensors.items()}
    write_tensors(path, tensors, frozenset({*version.buffers, *sent}), previous.base, previous.shared, previous.library)


def read_tensors(path: Path) -> dict[str, Tensor]:
    """Read copies of a file's tensors."""
    layout = read_layout(path)
    arrays = map_file(path, layout)
    return {spec.name: as_tensor(arrays[spec.name], spec.dtype) for spec in layout.tensors}


def as_tensor(array: np.ndarray[Any, Any], dtype: str) -> Tensor:
    """Copy a file's array to a tensor. `dtype` is the name of its type in the file."""
    if dtype == "BF16":
        return torch.from_numpy(array.view(np.int16).copy()).view(torch.bfloat16)
    return torch.from_numpy(np.array(array))


def write_tensors(
    path: Path,
    tensors: Mapping[str, Tensor],
    buffers: frozenset[str] = frozenset(),
    base: str = "",
    shared: str = "",
    library: str = "",
) -> None:
    """Write tensors to a file, with the other arguments in its layout; raise OperatorError for an unknown dtype."""
    unsupported = next((name for name, tensor in tensors.items() if tensor.dtype not in DTYPE_NAMES), None)
    if unsupported:
        supported = ", ".join(map(str, DTYPE_NAMES))
        raise OperatorError(f"{unsupported!r} is {tensors[unsupported].dtype}; these can be kept: {supported}")

    on_cpu = {name: tensor.detach().cpu().contiguous() for name, tensor in tensors.items()}
    arrays = {name: _as_array(tensor) for name, tensor in on_cpu.items()}
    specs = tuple(TensorSpec(name, DTYPE_NAMES[tensor.dtype], tuple(tensor.shape)) for name, tensor in on_cpu.items())
    write_file(path, arrays, Layout(specs, buffers, base, shared, library=library))


def _as_array(tensor: Tensor) -> np.ndarray[Any, Any]:
    if tensor.dtype == torch.bfloat16:  # numpy has no such type, so the bits are stored as uint16
        return tensor.view(torch.int16).numpy().view(np.uint16)
    return tensor.numpy()
